"""Averages buckets of gradients between machines during the backward pass, each in its smallest exact form.

exchange     takes the buckets of one model, for DDP's hook and for `synchronous`; skips zero rows
mean         the ranks' weights in one step, and the mean of values that travel as they are
factors      of a large layer with a small batch, what its gradient is computed from; only if the user allows that
compressed   takes the buckets instead, if the user has chosen a compressor

In each form all ranks end with the same bits. Nothing blocks before the last bucket, where the communicator `overlaps`.
"""
