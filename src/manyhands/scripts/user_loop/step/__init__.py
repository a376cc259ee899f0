"""Intercepting the user's backward pass and optimizer step."""
