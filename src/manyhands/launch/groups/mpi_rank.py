"""The program that ``mpiexec`` runs: it imports `worker_process` as quickly as the fork server does, and runs it."""

import sys

from manyhands._internal.fast_import import importing

if __name__ == "__main__":
    with importing():
        from manyhands.launch import worker_process

    worker_process.main(sys.argv[1])
