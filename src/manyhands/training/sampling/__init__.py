"""Choose the samples that each worker trains on at each step, and fetch them.

Start with `sampler`, which splits each epoch into batches and each batch into the workers' shares. `batches` fetches
the samples.
"""
