"""Applying an optimizer to a slice of a flat buffer."""
