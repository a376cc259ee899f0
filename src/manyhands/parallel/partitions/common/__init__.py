"""Helpers that several partitions share."""
