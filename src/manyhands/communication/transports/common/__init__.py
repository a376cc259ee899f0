"""Building blocks that several transports share."""
