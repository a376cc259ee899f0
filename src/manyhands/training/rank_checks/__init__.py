"""Reject ranks that were given different things to train, before the first step; for `train` and for own loops.

settings       describes plans, models, optimizers and loaders, and compares the descriptions
samples        compares checksums of a few samples of a data set
isolated_read  reads those samples without side effects on this process
"""
