"""The commands that inspect this installation: ``doctor``, ``verify`` and ``list``."""
