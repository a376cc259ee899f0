"""Chooses the algorithms of a model's layers by measuring them.

measuring   time and workspace of each algorithm on one call of a layer
stored      keeps those figures by machine and versions
knapsack    the fastest choice whose workspaces fit a limit together
choosing    all three for a model: `tune`
deadline    precision, algorithms and batch size for inference within a time: `meet_deadline`
"""
