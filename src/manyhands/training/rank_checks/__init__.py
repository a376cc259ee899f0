"""Check before the first step that all ranks have the same settings and data, in `mh.train` and in a user's loop.

Start with `settings`.
"""
