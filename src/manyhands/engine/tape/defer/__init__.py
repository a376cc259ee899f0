"""Keeps it invisible that calls are computed late: stands in for their results, and watches what they read."""
