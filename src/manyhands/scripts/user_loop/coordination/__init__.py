"""Keeping the workers of a user's loop consistent with each other."""
