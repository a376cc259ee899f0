"""Logs the calls of a step, and matches those of later steps against the log."""
