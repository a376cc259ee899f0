"""The program that ``mpiexec`` runs: a `member`, imported as quickly as the fork server imports it."""

import sys

from manyhands.importing import importing

if __name__ == "__main__":
    with importing():
        from manyhands.training.workers import member

    member.main(sys.argv[1])
