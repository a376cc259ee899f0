"""Resolve a plan's ``auto`` options for a model, this machine's memory, and the hosts that there are."""
