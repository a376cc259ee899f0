"""Declare the options that commands share, and turn parsed options into arguments of the Python API."""
