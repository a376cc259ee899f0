"""The program that ``mpiexec`` runs: it imports `worker_process` as quickly as the fork server does, and runs it."""

import sys

from manyhands._internal.fast_import import paused_gc

if __name__ == "__main__":
    with paused_gc():
        from manyhands.launch import worker_process

    worker_process.serve(*worker_process.connect_mpi_rank(sys.argv[1]))
