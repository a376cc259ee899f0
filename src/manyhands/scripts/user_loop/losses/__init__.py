"""Determines how the workers' losses combine into the loss of the whole batch.

Start with `reader.py`. It splits each worker's loss into terms (`terms.py`), exchanges them, and derives each
worker's weight from them (`weights.py`).
"""
