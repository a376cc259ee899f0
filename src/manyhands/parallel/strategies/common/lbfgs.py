"""L-BFGS: a quasi-Newton direction from the last m displacements and the changes of the gradient along them.

    d = H g,   H ← (I − ρ s yᵀ) H (I − ρ y sᵀ) + ρ s sᵀ   for each pair, the oldest first,   ρ = 1 / yᵀs
    from H = γ I,   γ = sᵀy / yᵀy of the newest pair (1 where there is none)

s is a displacement θ_{t+1} − θ_t, y = ∇f(θ_{t+1}) − ∇f(θ_t), and g the gradient (Nocedal 1980; Nocedal & Wright 2006,
Numerical Optimization, algorithm 7.4 and equation 7.20). `run_two_loop_recursion` is that algorithm as printed.
`compute_coefficients` is the same in terms of dot products alone (Chen, Wang & Zhou 2014, Large-scale L-BFGS using
MapReduce, NeurIPS): d is a linear combination of the pairs and g. So a worker that holds a slice of all of them
computes that slice of d, and only the products are exchanged.

A step is θ ← θ − η d. H is positive definite, and d points uphill, as long as yᵀs > 0 for every pair.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor

#: A pair is used if the cosine of s and y is above this. Below it rounding decides its sign, and 1 / yᵀs is huge.
MIN_COSINE = 1e-8


def has_positive_curvature(sy: float, ss: float, yy: float) -> bool:
    """Return whether an L-BFGS pair (displacement s, gradient change y) has positive curvature, from
    its dot products.
    """
    return sy > MIN_COSINE * math.sqrt(ss * yy)


def run_two_loop_recursion(grad: Tensor, pairs: Sequence[tuple[Tensor, Tensor]]) -> Tensor:
    """Multiply a gradient by the L-BFGS inverse Hessian estimate, from (displacement, gradient change) pairs, oldest
    first. This is the reference for `compute_coefficients`.
    """
    q, alphas = grad.clone(), []
    for s, y in reversed(pairs):
        alphas.append(s.dot(q) / y.dot(s))
        q -= alphas[-1] * y
    if pairs:
        s, y = pairs[-1]
        q *= s.dot(y) / y.dot(y)
    for (s, y), alpha in zip(pairs, reversed(alphas), strict=True):
        q += (alpha - y.dot(q) / y.dot(s)) * s
    return q


def compute_coefficients(products: Tensor) -> Tensor:
    """Compute the L-BFGS direction from dot products alone, as the coefficients of the stored displacements, gradient
    changes and the gradient: b = (s_1, …, s_k, y_1, …, y_k, g), oldest first.

    ``products``: b_iᵀb_j, of shape (2k + 1, 2k + 1), float64.
    """
    k = products.shape[0] // 2
    c = products.new_zeros(2 * k + 1)
    c[2 * k] = 1.0
    alphas = [products.new_zeros(())] * k
    for i in reversed(range(k)):
        alphas[i] = products[i].dot(c) / products[i, k + i]
        c[k + i] -= alphas[i]
    if k:
        c *= products[k - 1, 2 * k - 1] / products[2 * k - 1, 2 * k - 1]
    for i in range(k):
        c[i] += alphas[i] - products[k + i].dot(c) / products[i, k + i]
    return c


class LBFGSHistory:
    """One worker's slice of the last ``most`` L-BFGS pairs (displacement, gradient change), and their dot products.

    Vectors are the rows of a matrix for each of ``widths`` (dtype and device as in ``like``): S, Y, then the newest
    displacement, the change of the gradient along it, and the gradient. Memory: 2 · most + 3 slices.
    """

    def __init__(self, most: int, widths: Sequence[int], like: Sequence[Tensor]) -> None:
        self._max_pairs = most
        self.rows = [x.new_zeros(2 * most + 3, width) for x, width in zip(like, widths, strict=True)]
        self.products = torch.zeros(2 * most, 2 * most, dtype=torch.float64)  # of the pairs, summed over all slices
        self.pair_count = 0  # number of pairs kept since the beginning

    @property
    def displacements(self) -> list[Tensor]:
        """The buffers for this worker's slice of the latest parameter change, which the caller fills
        after each step.
        """
        return [rows[2 * self._max_pairs] for rows in self.rows]

    def add_gradient(self, gradients: Sequence[Tensor]) -> Tensor:
        """Store this worker's slices of a new gradient. Return its partial dot products of the newest displacement,
        gradient change and gradient with all stored vectors.

        Shape (3, 2 · most + 3), float64. The caller adds the parts of all slices.
        """
        part = torch.zeros(3, 2 * self._max_pairs + 3, dtype=torch.float64)
        for rows, gradient in zip(self.rows, gradients, strict=True):
            torch.sub(gradient, rows[-1], out=rows[-2])
            rows[-1].copy_(gradient)
            part += (rows[-3:] @ rows.T).to(part)
        return part

    def compute_direction(self, newest: Tensor) -> list[Tensor]:
        """Return this worker's slices of the L-BFGS direction, given the dot products of `add_gradient` summed over
        workers. The newest pair enters the history if its curvature is positive.
        """
        m = self._max_pairs
        if has_positive_curvature(float(newest[0, -2]), float(newest[0, -3]), float(newest[1, -2])):
            slot = self.pair_count % m
            self.pair_count += 1
            newest[:, slot], newest[:, m + slot] = newest[:, 2 * m].clone(), newest[:, 2 * m + 1].clone()
            for row, products in ((slot, newest[0, : 2 * m]), (m + slot, newest[1, : 2 * m])):
                self.products[row] = self.products[:, row] = products
            for rows in self.rows:
                rows[slot], rows[m + slot] = rows[-3], rows[-2]
        order = [i % m for i in range(max(0, self.pair_count - m), self.pair_count)]
        chosen = [*order, *(m + i for i in order)]
        products = torch.empty(len(chosen) + 1, len(chosen) + 1, dtype=torch.float64)
        products[:-1, :-1] = self.products[chosen][:, chosen]
        products[-1, :-1] = products[:-1, -1] = newest[2, chosen]
        products[-1, -1] = newest[2, -1]
        c = torch.zeros(2 * m + 3, dtype=torch.float64)
        c[[*chosen, -1]] = compute_coefficients(products)
        return [rows.T @ c.to(rows) for rows in self.rows]

    def clear(self) -> None:
        """Discard all stored displacements, gradients and dot products."""
        self.pair_count = 0
        for x in (*self.rows, self.products):
            x.zero_()
