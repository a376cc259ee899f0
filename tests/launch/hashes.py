"""The hash of one string, in a worker and under a given seed."""

import os
import subprocess
import sys

PRINT_HASH = "print(hash('label'))"


def compute_hash(seed):
    return int(subprocess.check_output([sys.executable, "-Sc", PRINT_HASH], env=os.environ | {"PYTHONHASHSEED": seed}))


def get_hash(member):
    return hash("label"), os.environ["PYTHONHASHSEED"]
