"""The kinds of worker group: forked processes, threads, and processes started by ``mpiexec``."""
