"""One worker's copy of the model: flat buffers, gradients, precision and optimizer updates.

Start with `data_replica`, which implements `interfaces.Replica` on top of `flat_model`.
"""
