"""Chooses the compute engine for ``engine=auto`` and the gradient compressor for ``compress=auto``."""
