"""Whole training scripts, which do not mention manyhands."""
