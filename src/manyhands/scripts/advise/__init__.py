"""`manyhands advise`: time an unchanged script for a few seconds, and estimate its speed-up with more workers.

Start with `procedure.py`, which chooses the timed runs. `result.py` turns their times into advice.
"""
