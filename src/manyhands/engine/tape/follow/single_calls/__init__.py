"""Computes single torch calls outside a program with native kernels, at once and on the caller's own tensors.

    dispatch      decides whether a call is native, and checks each algorithm against torch
    operators     convolutions, recurrent layers and thin linear layers, by the rules of `manyhands.operators`
    large_inputs  dropout and products on inputs that a program would take too long to copy
    products      products with large weights, whose gradients are added in place

The calls come from a step between its regions, and from `engine.patches.layers` where no step is followed.
"""
