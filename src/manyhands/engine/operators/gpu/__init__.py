"""Operators for NVIDIA GPUs, written in Triton (the extra ``triton``).

The tests run them in Triton's interpreter and compile them for two generations of devices. They have not run on a
device yet, so their speed is unknown: ``make gpu`` tests and measures them there.

Only the files named ``*_kernels.py`` import Triton, and they are imported when they are first needed.
"""
