"""Run a resolved plan on real workers: the training loop, evaluation, logging and checkpoints.

Start with `job`, which every worker runs: it calls `setup`, then the training `loop`, then `summary`. The state of a
run is in `run`. Starting the workers is the job of `manyhands.launch`.
"""
