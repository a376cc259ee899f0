"""Support for `torch.utils.data.DataLoader`: batch order, random state and loader processes."""
