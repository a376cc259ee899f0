"""Declare the options that commands share, and turn parsed options into the library's objects."""
