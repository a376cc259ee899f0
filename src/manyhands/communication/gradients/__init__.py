"""Averages buckets of gradients between machines during the backward pass, each in its smallest exact form.

bucket    starts the mean of one bucket: of some gradients in the forms below, and of all else as it is
rows      of an embedding's gradient, the rows that are not zero
factors   of a large layer with a small batch, what its gradient is computed from

In each form all ranks end with the same bits. Nothing blocks before ``wait()``, where the communicator `overlaps`.
"""
