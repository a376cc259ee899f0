"""Descriptions of hardware: devices, nodes and links, each value with its unit and its source.

`clusters` lists the presets by name. Your own is a file: ``load("mine.toml")``.
"""

from manyhands.planning.cluster import Cluster, ClusterHost, Device, Link, Node, Quantity, clusters, load, read, write

__all__ = ["Cluster", "ClusterHost", "Device", "Link", "Node", "Quantity", "clusters", "load", "read", "write"]
