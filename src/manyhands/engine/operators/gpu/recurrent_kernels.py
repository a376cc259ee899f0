"""Triton's kernels for `manyhands.engine.operators.gpu.recurrent`, which has the formulas.

All arrays are contiguous. With T steps, B samples, H units and G gates, and ``row = step · B + sample``:

    from_x, d_from_x   [T, B, G·H]     W_ih x + b_ih, and its gradient
    d_from_h           [T, B, G·H]     the gradient of W_hh h + b_hh; the same array as d_from_x except for a GRU
    hs, cs             [T + 1, B, H]   the states before each step and after the last; cs is None except for an LSTM
    kept               [T, B, 4·H]     for backward: i, f, g, o of an LSTM, or r, z, n, W_hn h + b_hn of a GRU; or None

The interpreter runs one program at a time as one thread, so races do not show in its results. Three rules exclude
them, and the tests check every load and store against these rules:

1. No program touches what another one writes. So none waits for another, however few of them fit on the device.
2. A launch never writes where it has read or written. Several warps may hold copies of one element, and a slow one
   would load what a fast one has stored.
3. A program reads what it has written only after a barrier.
"""

import triton
import triton.language as tl

# -- the cell ----------------------------------------------------------------------------------------------------------


@triton.jit
def _tanh(x):
    """Compute tanh without libdevice, which the interpreter lacks. Below 1/4, a Taylor series (to 1e-8) avoids
    cancellation.
    """
    e = tl.exp(-2 * tl.abs(x))
    magnitude = (1 - e) / (1 + e)
    s = x * x
    series = x + x * s * (-1 / 3 + s * (2 / 15 + s * (-17 / 315 + s * (62 / 2835))))
    return tl.where(tl.abs(x) < 0.25, series, tl.where(x < 0, -magnitude, magnitude))


@triton.jit
def _load(array, row, units, H: tl.constexpr):
    return tl.load(array + row * H + units, units < H, 0.0)


@triton.jit
def _store(array, row, units, values, H: tl.constexpr):
    tl.store(array + row * H + units, values, units < H)


@triton.jit
def _load_gates(array, row, units, G: tl.constexpr, H: tl.constexpr):
    gates = ()
    for gate in tl.static_range(G):
        gates += (_load(array, row * G + gate, units, H),)
    return gates


@triton.jit
def _store_gates(array, row, units, gates, G: tl.constexpr, H: tl.constexpr):
    for gate in tl.static_range(G):
        _store(array, row * G + gate, units, gates[gate], H)


@triton.jit
def _cell(a, b, h, c, hs, cs, kept, row, batch, units, MODE: tl.constexpr, H: tl.constexpr):
    """Compute, store and return the next hidden and cell state from the input and hidden projections ``a``
    and ``b``.
    """
    if MODE == "LSTM":
        i = tl.sigmoid(a[0] + b[0])
        f = tl.sigmoid(a[1] + b[1])
        g = _tanh(a[2] + b[2])
        o = tl.sigmoid(a[3] + b[3])
        c = f * c + i * g
        h = o * _tanh(c)
        _store(cs, row + batch, units, c, H)
        if kept is not None:
            _store_gates(kept, row, units, (i, f, g, o), 4, H)
    elif MODE == "GRU":
        r = tl.sigmoid(a[0] + b[0])
        z = tl.sigmoid(a[1] + b[1])
        n = _tanh(a[2] + r * b[2])
        h = n + z * (h - n)
        if kept is not None:
            _store_gates(kept, row, units, (r, z, n, b[2]), 4, H)
    elif MODE == "RNN_TANH":
        h = _tanh(a[0] + b[0])
    else:
        h = a[0] + b[0]
        h = tl.where(h < 0, 0.0, h)  # `maximum` would drop a NaN
    _store(hs, row + batch, units, h, H)
    return h, c


@triton.jit
def _cell_backward(dh, dc, hs, cs, kept, d_from_x, d_from_h, row, batch, units, MODE: tl.constexpr, H: tl.constexpr):
    """Backpropagate through one recurrent cell and store the gates' gradients.

    Returns the gradients stored in d_from_h, the part of dh that bypasses W_hh, and the previous step's dc.
    """
    bypass = tl.zeros_like(dh)
    if MODE == "LSTM":
        i, f, g, o = _load_gates(kept, row, units, 4, H)
        c = _load(cs, row, units, H)
        squashed = _tanh(f * c + i * g)
        dc += dh * o * (1 - squashed * squashed)
        d_gates = (dc * g * i * (1 - i), dc * c * f * (1 - f), dc * i * (1 - g * g), dh * squashed * o * (1 - o))
        dc *= f
    elif MODE == "GRU":
        r, z, n, n_from_h = _load_gates(kept, row, units, 4, H)
        dn = dh * (1 - z) * (1 - n * n)
        dr = dn * n_from_h * r * (1 - r)
        dz = dh * (_load(hs, row, units, H) - n) * z * (1 - z)
        _store_gates(d_from_x, row, units, (dr, dz, dn), 3, H)
        d_gates = (dr, dz, dn * r)
        bypass = dh * z
    elif MODE == "RNN_TANH":
        h = _load(hs, row + batch, units, H)
        d_gates = (dh * (1 - h * h),)
    else:
        d_gates = (tl.where(_load(hs, row + batch, units, H) <= 0, 0.0, dh),)
    _store_gates(d_from_h, row, units, d_gates, len(d_gates), H)
    return d_gates, bypass, dc


# -- all steps in one launch: a program for each sample ----------------------------------------------------------------


@triton.jit
def _load_weights(weights, units, G: tl.constexpr, H: tl.constexpr):
    """Load each gate's square weight matrix, one column per thread.

    Their alignment is hidden from Triton. For wide loads it would give each thread four columns, and then every step
    would compute four cells in each thread and need twice the barriers.
    """
    rows, columns = units[:, None], units[None, :]
    tiles = ()
    for gate in tl.static_range(G):
        addresses = tl.multiple_of(weights + ((gate * H + rows) * H + columns), (4, 4))
        tiles += (tl.load(addresses, (rows < H) & (columns < H), 0.0),)
    return tiles


@triton.jit
def _column(vector, units, H: tl.constexpr):
    """Reshape a vector to a column and zero its padding, where an infinite state leaves NaN that zero weights keep."""
    return tl.where(units < H, vector, 0.0)[:, None]


@triton.jit
def _streamed_product(vector, matrix, units, ROWS: tl.constexpr, H: tl.constexpr, CHUNK: tl.constexpr):
    """Multiply vector[ROWS] by matrix[ROWS, H], both in memory. Threads exchange their sums only once, at the end."""
    sums = tl.zeros((CHUNK, units.shape[0]), tl.float32)
    for first in range(0, ROWS, CHUNK):
        rows, columns = first + tl.arange(0, CHUNK)[:, None], units[None, :]
        tile = tl.load(matrix + rows * H + columns, (rows < ROWS) & (columns < H), 0.0)
        sums += tl.load(vector + rows, rows < ROWS, 0.0) * tile
    return tl.sum(sums, 0)


@triton.jit(do_not_specialize=["steps", "batch"])
def forward_all(
    from_x, weights, bias, hs, cs, kept, steps, batch,
    MODE: tl.constexpr, G: tl.constexpr, H: tl.constexpr, BLOCK: tl.constexpr, CHUNK: tl.constexpr,
):  # fmt: skip
    """Run all time steps of one sample forward, storing its states and the gates that backward needs.

    ``weights`` is W_hh with each gate transposed; it stays in registers if CHUNK is 0.
    """
    row = tl.program_id(0).to(tl.int64)
    units = tl.arange(0, BLOCK)
    h = _load(hs, row, units, H)
    c = _load(cs, row, units, H) if MODE == "LSTM" else h
    biases = _load_gates(bias, 0, units, G, H)
    if CHUNK == 0:
        tiles = _load_weights(weights, units, G, H)
    for _ in range(steps):
        a = _load_gates(from_x, row, units, G, H)  # first, so that the product hides the wait
        b = ()
        for gate in tl.static_range(G):
            if CHUNK == 0:
                product = tl.sum(_column(h, units, H) * tiles[gate], 0)
            else:
                product = _streamed_product(hs + row * H, weights + gate * H * H, units, H, H, CHUNK)
            b += (product + biases[gate],)
        h, c = _cell(a, b, h, c, hs, cs, kept, row, batch, units, MODE, H)
        if CHUNK != 0:
            tl.debug_barrier()  # rule 3; in spite of its name it is the ordinary barrier of a block
        row += batch


@triton.jit(do_not_specialize=["steps", "batch"])
def backward_all(
    dy, dh_after, dc_after, dh_before, dc_before, weights, hs, cs, kept, d_from_x, d_from_h, steps, batch,
    MODE: tl.constexpr, G: tl.constexpr, H: tl.constexpr, BLOCK: tl.constexpr, CHUNK: tl.constexpr,
):  # fmt: skip
    """Backpropagate one sample through all time steps, storing the gradients of its gates and initial states.

    ``weights`` is W_hh.
    """
    sample = tl.program_id(0).to(tl.int64)
    row = steps.to(tl.int64) * batch + sample
    units = tl.arange(0, BLOCK)
    dh = _load(dh_after, sample, units, H)
    dc = _load(dc_after, sample, units, H) if MODE == "LSTM" else dh
    if CHUNK == 0:
        tiles = _load_weights(weights, units, G, H)
    for _ in range(steps):
        row -= batch
        dh += _load(dy, row, units, H)
        d_gates, dh, dc = _cell_backward(dh, dc, hs, cs, kept, d_from_x, d_from_h, row, batch, units, MODE, H)
        if CHUNK == 0:
            for gate in tl.static_range(G):  # one sum over all gates would spill registers in a GRU of 128
                dh += tl.sum(_column(d_gates[gate], units, H) * tiles[gate], 0)
        else:
            tl.debug_barrier()  # rule 3
            dh += _streamed_product(d_from_h + row * G * H, weights, units, G * H, H, CHUNK)
    _store(dh_before, sample, units, dh, H)
    if MODE == "LSTM":
        _store(dc_before, sample, units, dc, H)


# -- one step a launch: a program for each sample and block of units ---------------------------------------------------


@triton.jit(do_not_specialize=["step", "batch"])
def forward_step(
    from_x, from_h, hs, cs, kept, step, batch,
    MODE: tl.constexpr, G: tl.constexpr, H: tl.constexpr, BLOCK: tl.constexpr,
):  # fmt: skip
    """Compute and store one time step's states and gates, given the hidden projection ``from_h`` as [B, G·H]."""
    sample = tl.program_id(0).to(tl.int64)
    row = step.to(tl.int64) * batch + sample
    units = tl.program_id(1) * BLOCK + tl.arange(0, BLOCK)
    h = _load(hs, row, units, H)
    c = _load(cs, row, units, H) if MODE == "LSTM" else h
    a = _load_gates(from_x, row, units, G, H)
    b = _load_gates(from_h, sample, units, G, H)
    _cell(a, b, h, c, hs, cs, kept, row, batch, units, MODE, H)


@triton.jit(do_not_specialize=["step", "batch"])
def backward_step(
    dy, dh_after, dc_after, dh_before, dc_before, hs, cs, kept, d_from_x, d_from_h, step, batch,
    MODE: tl.constexpr, G: tl.constexpr, H: tl.constexpr, BLOCK: tl.constexpr,
):  # fmt: skip
    """Backpropagate through one time step's gates. The caller adds d_from_h · W_hh to ``dh_before``."""
    sample = tl.program_id(0).to(tl.int64)
    row = step.to(tl.int64) * batch + sample
    units = tl.program_id(1) * BLOCK + tl.arange(0, BLOCK)
    dh = _load(dh_after, sample, units, H) + _load(dy, row, units, H)
    dc = _load(dc_after, sample, units, H) if MODE == "LSTM" else dh
    _, dh, dc = _cell_backward(dh, dc, hs, cs, kept, d_from_x, d_from_h, row, batch, units, MODE, H)
    _store(dh_before, sample, units, dh, H)
    if MODE == "LSTM":
        _store(dc_before, sample, units, dc, H)


#: Triton decides this when a kernel is defined, by TRITON_INTERPRET. Its own functions must be of the same kind.
INTERPRETED = not any(isinstance(function, triton.JITFunction) for function in (forward_all, tl.sum))
