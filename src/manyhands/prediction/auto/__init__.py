"""The choices behind ``engine=auto`` and ``compress=auto``."""
