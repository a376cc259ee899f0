"""Measurements of the parts of a training step on this machine."""
