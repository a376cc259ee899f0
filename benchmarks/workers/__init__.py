"""Exchange, strategies and partitions among the workers of one machine."""
