"""The program that ``mpiexec`` runs: a `member`, imported as quickly as the fork server imports it."""

import sys

from manyhands._internal.fast_import import importing

if __name__ == "__main__":
    with importing():
        from manyhands.launch import worker_process

    worker_process.main(sys.argv[1])
