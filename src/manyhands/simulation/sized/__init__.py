"""Simulation from tensor sizes alone, without values."""
