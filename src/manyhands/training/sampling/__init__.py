"""Samples: which ones a worker takes at each step, and how they are fetched.

sampler          one order for each (seed, epoch), divided into batches and into workers' shares
loader_sampler   the same for a `DataLoader` with a sampler of its own
stream_sampler   the same for a stream, whose samples have no numbers
proportions      unequal shares of a batch
balancing        adapts those to the measured speed of the workers
lone_samples     keeps workers from getting a single sample if the model normalises over its batch
feeding          fetches samples in the step, or ahead of it by processes
to_gpu           keeps them on a GPU, or copies them there beside the steps
"""
