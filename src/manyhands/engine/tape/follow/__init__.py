"""Begins and ends steps, and intercepts the torch calls in between."""
