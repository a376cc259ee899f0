"""Replays an optimizer that is written in Python, such as Lion, Muon or a library's own AdamW.

Its ``step`` runs as it is. `deferral` puts off its elementwise calls until another call needs their results, or the
step ends. `program` then computes them in one pass over each parameter. `reach` decides whether that could be noticed.
"""
