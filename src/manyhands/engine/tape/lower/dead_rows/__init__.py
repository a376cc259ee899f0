"""Leaves out the rows of products and of attention on which no result of a step depends.

`needs` derives from the operators which elements of each buffer matter, as `flags` that the program computes from the
step's masks, labels and indices, and lets the layers wait for those.
"""
