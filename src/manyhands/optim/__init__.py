"""Optimizers and learning-rate schedules by name, and their update rules as functions of flat vectors."""
