"""Serialize the messages and Python objects, such as models and data sets, that pass between launcher and workers."""
