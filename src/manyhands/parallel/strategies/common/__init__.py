"""Building blocks that several strategies share."""
