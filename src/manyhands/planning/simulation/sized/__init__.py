"""Simulates the time and traffic of training from tensor sizes alone, without computing tensor values."""
