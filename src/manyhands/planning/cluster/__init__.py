"""Descriptions of hardware: devices, nodes and links, each value with its unit and its source.

`clusters` lists the preset clusters by name, each a TOML file in ``presets/``. Your own is also a file:
``load("mine.toml")``. Nothing here imports torch.
"""

from manyhands._internal.quantity import Quantity
from manyhands.planning.cluster.file import clusters, load, read, write
from manyhands.planning.cluster.hardware import Cluster, ClusterHost, Device, Link, Node

__all__ = ["Cluster", "ClusterHost", "Device", "Link", "Node", "Quantity", "clusters", "load", "read", "write"]
