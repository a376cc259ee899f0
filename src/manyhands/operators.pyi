# For type checkers. When a program runs, `_internal/moved.txt` leads to the same module.
from manyhands.engine.operators import *  # noqa: F403
