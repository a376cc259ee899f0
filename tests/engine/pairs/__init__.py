"""Generated training loops that use several features at once."""
