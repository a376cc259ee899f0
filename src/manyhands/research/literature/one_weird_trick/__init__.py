"""Krizhevsky's "one weird trick": data-parallel convolutions with model-parallel dense layers (hybrid).

Convolutions have few parameters and much to compute, so each of K workers runs its own images through them, and the
gradients are averaged. Dense layers have most of the parameters, so each worker has some neurons of every dense layer
and sees all images; activations are exchanged instead of gradients. A scheme decides how N images reach the dense
layers, where worker p has n_p of them and h are the features that enter the dense layers:

    a    one pass: all workers gather all N rows of h
    b    K passes of n_k rows: each worker in turn broadcasts its rows
    c    K passes of N/K rows: each worker's rows are split into K parts, and pass k takes the k-th part of each worker

With W[p, :] the rows of weights of worker p's neurons, a pass is:

    forward   z_p = W[p, :] x           x is gathered between dense layers; outputs go to the owners of the images
    backward  ∂x = Σ_p W[p, :]ᵀ ∂z_p    each worker gets its own rows (of h) or neurons (of x)

In b and c the dense layers therefore keep activations of only 1/K of the rows at a time. Passes run one after the
other, and nothing is sent ahead of the pass that needs it.

A. Krizhevsky (2014), "One weird trick for parallelizing convolutional neural networks", arXiv:1404.5997, §4.

Payload per rank: `dense_traffic_B`. With equal shares and parts it is the same for a, b and c: 2(K−1)/K · N · width
elements for h, and likewise between any two dense layers. Numbers of rows and losses are sent as ``control``.
Guarantee: loss and gradients are those of one worker on the N images, up to the order of summation, for shares of any
sizes. ``updates=each``, the paper's variant, is an approximation: dense layers are updated after every pass, on the
mean over its rows, so they see K small batches where the convolutions see one large batch. If a loss is not finite, the
updates of earlier passes remain.

Start with `cut.OneWeirdTrick`, which a plan selects; a training step is in `replica`.
"""
