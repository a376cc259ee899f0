"""What is trained, by name and independent of any parallelism.

data/     the built-in data sets, users' files, and loaders
models/   the built-in and pretrained models, losses and metrics
optim/    optimizers, their update rules, and learning-rate schedules

This package imports only `_internal`.
"""
