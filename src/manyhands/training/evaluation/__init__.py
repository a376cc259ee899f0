"""Evaluating a run on its test set."""
