"""Dividing the batches of the user's loaders among workers."""
