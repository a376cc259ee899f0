"""The C++ library on which the native backend and the drop-in layers run.

native/     its source, and the script that compiles it
bindings/   loads it, and describes its kernels and tables to Python
"""
