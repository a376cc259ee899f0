"""Run a task by a plan on real workers: the training loop, evaluation, logging and checkpoints.

`task` and `plan` describe what is trained and how. Then read `job`, which every worker runs: it calls `setup`, then the
training `loop`, then `summary`. The state of a run is in `run`.

This package may import `launch`, which starts the workers, and all that lies below it.
"""
