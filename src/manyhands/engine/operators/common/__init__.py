"""Replacing torch's modules with operators, and observing how a model calls them."""
