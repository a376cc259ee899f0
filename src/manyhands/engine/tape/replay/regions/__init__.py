"""Regions: runs of deferred calls that end before ``backward()``, and take part in torch's autograd graph.

    segments   divides a region so that each result that Python keeps has an autograd node of its own
    recording  compiles the forward pass, and the backward pass of each segment, into `programs`
    replay     runs the forward program, and turns the kept placeholders into outputs of `nodes`

The graph is torch's own with each segment contracted to one node. So hooks, ``retain_grad``, and partial or repeated
backward passes see the gradients that they would without us.
"""
