"""Ranks many plans by their measured or modelled cost.

space      which plans to look at: lists of options, and their product
findings   what is known of each plan so far
race       which plans to run again, and the error bars of their runs
ranker     prices plans by a model: `room` checks their memory, `costs` interpolates a few measured steps
target     how many samples a plan needs to reach a result
ranking    the order, ties, and how many workers are worth it
"""
