"""The folder that is first on ``PYTHONPATH`` while the interpreter of a script starts. Add no other module."""
