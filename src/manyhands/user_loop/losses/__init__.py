"""How the workers' losses combine into the loss of the whole batch.

graph     reads autograd nodes
layouts   finds where the samples are in each tensor below a loss
terms     reads one worker's loss as a sum of terms with factors
weights   decides each worker's weight from the terms of all workers
reader    remembers each line that calls backward, exchanges the terms, and warns of what is uncertain
"""
