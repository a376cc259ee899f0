"""The nodes of an AMPNet graph, its intermediate representation.

A. L. Gaunt, M. A. Johnson, M. Riechert, D. Tarlow, R. Tomioka, D. Vytiniotis, S. Webster (2017), AMPNet: asynchronous
model-parallel training for dynamic neural networks, arXiv 1705.09786, section 4.

    node               what all nodes have in common, and what a node stores; Source, Loss
    transform          Transform: a module; parameterized if it is trainable (PPT)
    control            Cond, Phi; Isu: an invertible state update; Add, Begin, Drop
    concat             Concat, Split, Broadcast: messages of one state
    group              Ungroup, Flatmap, Group: messages of several states
"""
