# For type checkers. When a program runs, `_internal/moved.txt` leads to the same module.
from manyhands.parallel.strategies import *  # noqa: F403
