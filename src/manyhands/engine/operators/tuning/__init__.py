"""Choose the algorithms of a model's layers by measuring them.

Start with `selection.tune`. `deadline.meet_deadline` also chooses precision and batch size, for inference.
"""
