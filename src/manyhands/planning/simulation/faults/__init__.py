"""Stragglers and failures in a simulated run."""
