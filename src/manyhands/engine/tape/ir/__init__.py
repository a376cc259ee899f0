"""The data that the other folders pass to each other: calls, sizes, views and instructions."""
