"""Ranks many plans by their predicted cost, before any is run.

space      which plans to look at: lists of options, and their product
costs      how long their steps compute, from a few measured ones
ranker     decides the plans, checks their memory, prices and ranks them
ranking    the order, ties, and how many workers are worth it
"""
