"""`manyhands check`: run a script for a few steps as one process and on several workers, and compare the results.

Start with `procedure.py`, which decides which runs are needed. `recorder.py` records a run, `comparison.py` finds the
first difference between two, and `causes.py` explains it.
"""
