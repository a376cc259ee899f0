"""Runs a user's own script: faster, on several workers, or many times. Each command has a folder of its name.

accelerate/    with the engine, and beside plain PyTorch for ``--compare``
advise/        for a few steps in several ways, to find the fastest
check/         for a few steps on one worker and on several, to compare them
run/           on several workers
sweep/         once for each setting

They share these parts:

user_loop/     `mh.join`
ddp/           the exchanges of a script's own DistributedDataParallel
dry_run/       runs a script for a few steps without changing any file
workspace/     keeps what a trial or a dry run writes apart from the user's files
cuda_as_cpu/   translates what a script asks of CUDA

This package may import `api` and all that lies below it. `launch.script` starts each script.
"""
