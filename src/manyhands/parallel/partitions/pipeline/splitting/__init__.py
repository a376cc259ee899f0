"""Splitting a model into pipeline stages."""
