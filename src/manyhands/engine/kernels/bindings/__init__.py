"""Loading and calling the native library."""
