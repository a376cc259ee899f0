"""Experiments on parallel training.

studies/      runs a grid of tasks and plans, and compares the results
literature/   the schemes and formulas of single papers, which other packages reach only through registries

This package may import `api` and all that lies below it.
"""
