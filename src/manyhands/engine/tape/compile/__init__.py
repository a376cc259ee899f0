"""Optimizes instructions, places their buffers, and encodes them for the native library."""
