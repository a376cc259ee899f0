"""One worker's copy of the model: flat buffers, gradients, precision and optimizer updates."""
