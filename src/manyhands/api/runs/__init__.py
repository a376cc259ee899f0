"""What `train` shares with the trials of predictions: starting workers, and comparing the requests of ranks."""
