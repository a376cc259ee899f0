"""Integrations with Lightning, Hugging Face's Trainer and Accelerate, and Ray.

Start with `lightning`, `transformers` or `ray`; each needs the package extra of the same name. `accelerate` needs
the extra ``transformers``. `torchvision_batches` has no names for users: `mh.accelerate` finds it.

This package may import all others but `cli`.
"""
