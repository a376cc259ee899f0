"""Training on a GPU without waiting for it in every step."""
