"""Walks back through a forward pass, and derives which elements of each buffer its results depend on.

An operator without a rule here needs all of its operands. So the stand-ins for dead values pass only through functions
that are finite, with their derivatives, at any finite argument. The backward pass needs no analysis: autograd gives a
value that no result depends on a gradient of zero, by which it multiplies whatever it has saved.
"""

import functools
import itertools
import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import torch

from manyhands.engine.operators.half_precision import FORMATS
from manyhands.engine.tape.ir import maps
from manyhands.engine.tape.ir.deferrable import get_name
from manyhands.engine.tape.ir.instructions import (
    AttentionCall,
    Formula,
    Instruction,
    ProgramBuffer,
    TorchCall,
    UnsupportedOperator,
    View,
    flatten,
    get_buffers,
    list_forward,
)
from manyhands.engine.tape.ir.sizes import get_hint
from manyhands.engine.tape.lower.builder import require, takes_arguments
from manyhands.engine.tape.lower.dataflow import Dataflow, compact, expand, get_result, translate_view
from manyhands.engine.tape.lower.dead_rows.flags import FlagBuilder, RowFlags, count_elements
from manyhands.engine.tape.lower.rules.attention import emit_seen_keys

#: A product with fewer multiplications, or a thinner one, takes about as long as it does to write its zeros.
MIN_WORK, MIN_WIDTH = 2**21, 32
#: With a smaller epsilon, the derivative of a normalization may overflow on a row of zeros.
MIN_EPSILON = 1e-20


def mark_live_rows(
    code: Sequence[Instruction], kept: Collection[ProgramBuffer], leaves: Collection[ProgramBuffer]
) -> list[Instruction]:
    """Return recorded instructions that have ``live_rows``, and those that compute the flags, which may come later.

    The backward pass has to be autograd's own. ``leaves`` are the parameters and inputs that it differentiates by.
    """
    forward = list_forward(code)
    if not any(map(_is_large_product, forward)):
        return list(code)
    backward = code[len(forward) :]
    needs = _Needs(forward, set(kept).union(*(x.reads for x in backward[:1])), leaves)
    live = {x: rows for position, x in reversed(list(enumerate(forward))) if (rows := needs.visit(x, position))}
    wanted, marked = get_buffers(live.values()), list[Instruction]()
    for position, x in reversed(list(enumerate(forward))):
        marked.append(replace(x, live_rows=live[x]) if x in live and isinstance(x, TorchCall | AttentionCall) else x)
        for y in reversed(needs.flags.code.get(position, ())):
            if not wanted.isdisjoint(y.writes):
                wanted |= y.reads
                marked.append(y)
    return [*reversed(marked), *backward]


def _is_large_product(call: Instruction) -> bool:
    if not isinstance(call, TorchCall) or get_name(call.operator) not in ("mm", "addmm") or call.results[0] is None:
        return False
    a, out = call.args[-2], call.results[0]
    rows, depth, columns = map(get_hint, (*a.shape, out.shape[1]))
    is_large = min(depth, columns) >= MIN_WIDTH and rows * depth * columns >= MIN_WORK
    return bool(is_large and a.stride[1] == 1 and out.dtype in FORMATS and out.is_dense())


class _Needs:
    """Visits the instructions from the last to the first."""

    def __init__(
        self, code: Sequence[Instruction], kept: Collection[ProgramBuffer], leaves: Collection[ProgramBuffer]
    ) -> None:
        self.flags = FlagBuilder()
        self.flow = Dataflow(code, kept)
        #: What later instructions need of each buffer, with the dtype in which its elements are counted.
        self._needed: dict[ProgramBuffer, tuple[RowFlags, torch.dtype] | None] = dict.fromkeys(kept)
        #: By which position the later writers of each buffer have to run, and all its later users.
        self._write_deadlines: dict[ProgramBuffer, float] = {}
        self._use_deadlines: dict[ProgramBuffer, float] = {}
        #: For each buffer that depends on a large product, the length of its rows.
        self._rows: dict[ProgramBuffer, int] = {}
        #: The floats that depend on such a product or on a leaf. Their zeros are chance, and may have gradients.
        self._learned = set(leaves)
        names = (
            get_name(x.operator) if isinstance(x, TorchCall) else "attention" * isinstance(x, AttentionCall)
            for x in code
        )
        self.has_tokens = any("attention" in name or name == "embedding" for name in names)
        for x in code:
            out = x.outputs.get("y") if isinstance(x, AttentionCall) else isinstance(x, TorchCall) and get_result(x)
            if (is_large := _is_large_product(x)) or not self._rows.keys().isdisjoint(x.reads):
                self._rows |= dict.fromkeys(x.writes, _measure_row(out) if out else 1)
            is_discrete = out and out.dtype in (torch.bool, torch.int64) and len(x.writes) == 1
            if (is_large or not self._learned.isdisjoint(x.reads)) and not is_discrete:
                self._learned |= x.writes

    def visit(self, x: Instruction, position: int) -> View | None:
        """Note what an instruction needs; return flags for its own rows, if it can wait for any."""
        is_fixed = x.is_observable or not x.writes
        deadlines = [*map(self._use_deadlines.get, x.writes), *map(self._write_deadlines.get, x.reads)]
        deadline = position if is_fixed else min((n for n in deadlines if n is not None), default=math.inf)
        rows = None
        if not self._rows.keys().isdisjoint(x.reads | x.writes):
            try:
                rows = self._apply_rule(x)
            except UnsupportedOperator:
                self._need_operands(x)
        for time, reader in self.flags.place(position):
            for source in [buffer for buffer in reader.reads if buffer not in self.flags.ready]:
                assert time == position
                self._needed[source] = None
                _lower_deadlines(self._use_deadlines, [source], position - 1)
        _lower_deadlines(self._use_deadlines, x.reads | x.writes, deadline)
        _lower_deadlines(self._write_deadlines, x.writes, deadline)
        return rows if rows is not None and self.flags.ready[rows.buffer] <= deadline else None

    def _apply_rule(self, x: Instruction) -> View | None:
        if isinstance(x, AttentionCall) and "y" in x.outputs:
            self._needed |= dict.fromkeys(get_buffers(map(x.inputs.get, ("factor", "kept"))))
            q, k, value = (x.inputs[name] for name in ("q", "k", "value"))
            site = self._open(x, x.outputs["y"])
            return _need_attention(site, q, k, value, is_causal=x.is_causal, attn_mask=x.inputs.get("mask"))
        if not isinstance(x, TorchCall) or (rule := _RULES.get(get_name(x.operator))) is None:
            raise UnsupportedOperator
        require((out := get_result(x)) and out.dtype in FORMATS and out.size and out.fills_buffer)
        require(takes_arguments(rule, 1 + len(x.args), *x.kwargs))
        live_rows: View | None = rule(self._open(x, out), *x.args, **x.kwargs)
        return live_rows

    def _open(self, call: Instruction, out: View) -> _Site:
        entry = None if call.is_observable else self._needed.get(out.buffer)
        is_whole = (
            entry is None or entry[1] is not out.dtype or any(x in self._needed for x in call.writes - {out.buffer})
        )
        return _Site(self, call, out, None if is_whole or entry is None else entry[0])

    def _need_operands(self, x: Instruction) -> None:
        if isinstance(x, TorchCall):
            self.need_whole(*flatten([x.args, *x.kwargs.values()]))
        else:
            self._needed |= dict.fromkeys(x.reads)

    def need_whole(self, *operands: Any) -> None:
        """Note that all elements of these views are needed."""
        for x in operands:
            self.need(x, lambda row, x=x: self.flags.transfer(None, x, x, row))  # type: ignore[misc]

    def need(self, x: Any, find: Callable[[int], RowFlags | None]) -> None:
        """Note the elements of an operand's buffer that ``find`` returns, given the length of its rows."""
        if not self.is_open(x):
            return
        try:
            flags = find(self._rows[x.buffer])
            if flags and (earlier := self._needed.get(x.buffer)):
                require(earlier[1] is x.dtype)
                flags = self.flags.combine("max", earlier[0], flags, count_elements(x))
        except UnsupportedOperator:
            flags = None
        self._needed[x.buffer] = None if flags is None else (flags, x.dtype)

    def is_open(self, x: Any) -> bool:
        """Return whether it may still matter which elements of an operand are needed."""
        return bool(isinstance(x, View) and x.buffer in self._rows and self._needed.get(x.buffer, True) and x.size)

    def find_mask(self, x: Any, site: _Site) -> View | None:
        """Return an operand, or what it was made from, if it has no gradient and may be zero in whole rows."""
        if not isinstance(x, View) or x.buffer in self._learned or not self.flow.is_final(x, site.call):
            return None
        x = expand(x, site.out.shape)
        call = self.flow.find_source(x, site.call, "to_copy", "clone")
        if call and call.args[0].dtype in (torch.bool, torch.int64) and x.dtype in FORMATS:
            x = (self.flow.is_final(call.args[0], call) and translate_view(x, call.results[0], call.args[0])) or x
        x = compact(x)
        if get_hint(x.size) < 2 or x.dtype is torch.float64 or get_hint(site.out.shape[-1]) < MIN_WIDTH:
            return None
        # An input may have been expanded and copied outside the step.
        return x if x.shape[-1] == 1 or (x.buffer.storage is not None and x.shape == site.out.shape) else None


def _lower_deadlines(deadlines: dict[ProgramBuffer, float], buffers: Collection[ProgramBuffer], limit: float) -> None:
    for buffer in buffers if limit < math.inf else ():
        deadlines[buffer] = min(limit, deadlines.get(buffer, limit))


def _measure_row(x: View) -> int:
    return next((n for n, step in zip(x.shape[::-1], x.stride[::-1], strict=True) if get_hint(step) == 1), 1)


class _Site:
    """A call, its result, and the ``live`` elements of that."""

    def __init__(self, needs: _Needs, call: Instruction, out: View, live: RowFlags | None) -> None:
        self.needs, self.call, self.out, self.live = needs, call, out, live
        self.builder = needs.flags.builder

    def need(self, *operands: Any) -> None:
        """Note that each element of the result needs the same one of these operands, which are broadcast."""
        for x in filter(self.needs.is_open, operands):
            self._transfer(self.out, x if x.shape == self.out.shape else expand(x, self.out.shape))

    def need_along(self, x: View, *dims: int) -> None:
        """Note the same, but for all indices in some dims of ``x``, which the result may lack."""
        require(x.shape)
        dims = tuple(dim % len(x.shape) for dim in dims)
        out = self.out if len(self.out.shape) == len(x.shape) else self.out.unsqueeze(*dims)
        shape = (*out.shape, *(x.shape[dim] for dim in dims))
        stride = (*(0 if dim in dims else step for dim, step in enumerate(x.stride)), *(x.stride[dim] for dim in dims))
        self._transfer(out.restride(shape, (*out.stride, *[0] * len(dims))), x.restride(shape, stride))

    def _transfer(self, out: View, x: View) -> None:
        self.needs.need(x, functools.partial(self.needs.flags.transfer, self.live, out, x))

    def need_flagged(self, x: View, values: View) -> None:
        """Note that the elements of ``x`` are needed where some broadcast values are positive."""
        self.needs.need(x, functools.partial(self.needs.flags.scatter, expand(values, x.shape), x))

    def where(self, mask: Any, comparison: str) -> _Site:
        """Return the site with only those rows in which a mask compares so with zero anywhere."""
        if (mask := self.needs.find_mask(mask, self)) is None:
            return self
        values = self.builder.assign_sum(View.new((*mask.shape[:-1], 1)), Formula(comparison, mask, 0), over=mask)
        live = self.needs.flags.scatter(expand(values, self.out.shape), self.out)
        if live and self.live:
            live = self.needs.flags.combine("min", live, self.live, self.out.size)
        return _Site(self.needs, self.call, self.out, live)

    def if_positive(self, x: View, reader: Instruction, scaled: Sequence[tuple[Any, Instruction]] = ()) -> _Site:
        """Return the site, whose operand is a mean of squares plus an epsilon. In a step without one, all is live.

        Its inverse root is huge on a row of zeros. So what is ``scaled`` by that, each with its reader, has to be the
        tensor whose squares these are.
        """
        find_source = self.needs.flow.find_source
        addition = find_source(x, reader, "add")
        mean = addition and find_source(addition.args[0], addition, "mean", "sum", "var")
        if not (addition and mean and self.live) or addition.kwargs or x.dtype is torch.float16:
            raise UnsupportedOperator
        square, epsilon = find_source(mean.args[0], mean, "pow", "mul"), addition.args[1]
        is_square = square and square.args[1] == (2 if get_name(square.operator) == "pow" else square.args[0])
        require(is_square or get_name(mean.operator) == "var")
        measured = square if square and is_square else mean
        origin = _list_origins(self.needs.flow, measured.args[0], measured)[0]
        for y, user in scaled:
            own = _list_origins(self.needs.flow, y, user)
            if measured is mean and not find_source(y, user, "mm", "addmm"):  # a constant row has no variance either
                own = [a for a in own if a.is_centered]
            require(any(a.value == origin.value and a.is_centered >= origin.is_centered for a in own))
        if not isinstance(epsilon, View):
            require(isinstance(epsilon, float) and epsilon >= MIN_EPSILON)
            return self
        require(not epsilon.shape and self.needs.flow.is_final(epsilon, addition))
        lacks = RowFlags(self.builder.assign(View.new(()), Formula("lt", epsilon, MIN_EPSILON)).buffer, maps.BROADCAST)
        return _Site(self.needs, self.call, self.out, self.needs.flags.combine("max", self.live, lacks, self.out.size))


class _Origin(NamedTuple):
    #: A view, and the instruction that has written it.
    value: tuple[Any, Instruction | None]
    #: Whether its mean has been subtracted.
    is_centered: bool = False


def _list_origins(flow: Dataflow, x: Any, reader: Instruction) -> list[_Origin]:
    """Return what an operand is a copy of, perhaps centered; and after that, the same for its factors."""
    own = _Origin((x, flow.find_writer(x, reader)))
    call = flow.find_source(x, reader, "to_copy", "clone", "sub", "mul")
    if call is None or get_result(call) != x:
        return [own]
    if (name := get_name(call.operator)) == "mul":
        return [own, *(origin for y in set(call.args) for origin in _list_origins(flow, y, call))]
    origins = _list_origins(flow, call.args[0], call)
    if name != "sub":
        return origins
    mean = flow.find_source(call.args[1], call, "mean")
    is_centered = mean and not call.kwargs and _list_origins(flow, mean.args[0], mean)[0] == origins[0]
    return [origins[0]._replace(is_centered=True) if is_centered else own]


def _need_same(site: _Site, *args: Any, **kwargs: Any) -> None:
    site.need(*args, *kwargs.values())


def _need_factors(site: _Site, a: Any, b: Any) -> None:
    for x, other in (a, b), (b, a):
        if site.needs.is_open(x):
            site.where(other, "ne").need(x)


def _need_choice(site: _Site, condition: View, a: Any, b: Any) -> None:
    site.need(condition)
    for x, comparison in (a, "ne"), (b, "eq"):
        if site.needs.is_open(x):
            site.where(condition, comparison).need(x)


def _need_power(site: _Site, x: Any, exponent: Any) -> None:
    require(isinstance(exponent, int | float) and exponent in (1, 2, 3, 0.5, -0.5))
    scaled = []
    if exponent < 0:  # the result may do nothing but scale other tensors
        assert isinstance(site.call, TorchCall)
        products = [y for y in site.needs.flow.list_readers(site.call, "mul") if get_result(y).size != site.out.size]
        require(site.needs.flow.is_private(site.out.buffer, [site.call, *products]))
        scaled = [(y, user) for user in products for y in user.args if getattr(y, "buffer", 0) is not site.out.buffer]
    (site if exponent >= 1 else site.if_positive(x, site.call, scaled)).need(x)


def _need_quotient(site: _Site, x: Any, divisor: Any, **_: Any) -> None:
    site.need(x)
    if (root := site.needs.flow.find_source(divisor, site.call, "sqrt")) and divisor.size != site.out.size:
        site.if_positive(root.args[0], root, [(x, site.call)]).need(divisor)
    else:
        site.needs.need_whole(divisor)


def _need_reduced(site: _Site, x: View, dims: Any = None, *_: Any, **_options: Any) -> None:
    require(type(dims) is int or (isinstance(dims, list) and dims))
    site.need_along(x, *flatten(dims))


def _need_layer_norm(site: _Site, x: View, shape: Sequence[int], weight: Any, bias: Any, epsilon: Any) -> None:
    require(isinstance(epsilon, float) and epsilon >= MIN_EPSILON and x.dtype is torch.float32)
    site.need_along(x, *range(-len(shape), 0))
    site.needs.need_whole(weight, bias)


def _need_parts(site: _Site, parts: Sequence[View], dim: int = 0) -> None:
    for x in filter(site.needs.is_open, parts):
        site.need_along(x, *[dim] * (x.shape != site.out.shape))


def _need_stacked(site: _Site, parts: Sequence[View], dim: int = 0) -> None:
    site.need(*(x.unsqueeze(dim % len(site.out.shape)) for x in parts))


def _need_product(site: _Site, *operands: Any, **_: Any) -> View | None:
    *addends, a, b = operands
    site.need(*addends)
    site.need_along(a, -1)
    site.need_along(b, -2)
    return site.needs.flags.list_rows(site.live, site.out, [0]) if _is_large_product(site.call) else None


def _need_attention(
    site: _Site, q: View, k: View, value: View, _p: float = 0, is_causal: bool = False, **options: Any
) -> View | None:
    mask, queries = options.get("attn_mask"), site.needs.flags.list_rows(site.live, site.out, [0, 2])
    require((mask or queries) and k.shape[0] == value.shape[0] == q.shape[0] and k.shape[2] == value.shape[2])
    scores = (*q.shape[:3], k.shape[2])
    keys = emit_seen_keys(site.builder, scores, mask and _repeat_mask(site, mask), queries, is_causal=is_causal)
    site.needs.need_whole(mask)
    site.need_along(q, 3)
    for x in k, value:
        site.need_flagged(x, keys.unsqueeze(1, 3))
    return queries


def _repeat_mask(site: _Site, mask: View) -> View:
    """Return a short-lived copy of a mask that torch has made from booleans, as it does in each layer.

    The flags of all layers are computed before the first one, so reading the originals would keep them all in memory.
    """
    flow = site.needs.flow
    call = flow.find_source(mask, site.call, "where")
    if call is None or mask.dtype is not torch.float32 or not (out := get_result(call)).is_dense():
        return mask
    if not all(isinstance(x, View) and flow.is_final(x, call) for x in call.args):
        return mask
    return replace(mask, buffer=site.builder.assign(View.new(out.shape), Formula("where", *call.args)).buffer)


def _need_labeled(site: _Site, x: View, target: View, weight: Any, _reduction: int, ignored: int) -> None:
    require(len(x.shape) > 1 and target.dtype is torch.int64)
    # A classifier has a label for each sample, so flags would only take time.
    require(ignored != -100 or site.needs.has_tokens)
    has_label = site.builder.assign(View.new(target.shape, dtype=torch.bool), Formula("ne", target, ignored))
    site.need_flagged(x, site.builder.assign(View.new(target.shape), has_label).unsqueeze(1))
    site.needs.need_whole(target, weight)


def _need_indexed(site: _Site, x: View, indices: list[View | None]) -> None:
    require(len(indices) < len(x.shape) and all(index is None or index.dtype is torch.int64 for index in indices))
    shape = [size if index else 1 for size, index in itertools.zip_longest(x.shape, indices)]
    args = [values := site.builder.assign(View.new(shape), 0), indices, site.builder.assign(View.new(()), 1)]
    put = torch.ops.aten.index_put_.default
    site.builder.code.append(TorchCall(get_buffers(flatten(args)), {values.buffer}, put, args, {}, [None]))
    site.need_flagged(x, values)


#: Each gets a `_Site` and the operator's arguments, and notes what it needs of each. It may return ``live_rows``.
_RULES: dict[str, Any] = {
    **dict.fromkeys(("add", "sub", "rsub", "neg", "addcmul", "clone", "to_copy", "copy", "clamp"), _need_same),
    **dict.fromkeys(("relu", "leaky_relu", "gelu", "silu", "mish", "tanh", "sigmoid", "erf"), _need_same),
    **dict.fromkeys(("sum", "mean", "var", "softmax", "log_softmax", "safe_softmax", "glu"), _need_reduced),
    **dict.fromkeys(("mm", "addmm", "bmm", "baddbmm"), _need_product),
    **dict.fromkeys(("nll_loss_forward", "nll_loss2d_forward"), _need_labeled),
    "pow": _need_power,
    "sqrt": lambda site, x: _need_power(site, x, 0.5),
    "rsqrt": lambda site, x: _need_power(site, x, -0.5),
    "mul": _need_factors,
    "div": _need_quotient,
    "where": _need_choice,
    "masked_fill": lambda site, x, mask, value: _need_choice(site, mask, value, x),
    "native_layer_norm": _need_layer_norm,
    "cat": _need_parts,
    "stack": _need_stacked,
    "index": _need_indexed,
    "index_select": lambda site, x, dim, index: _need_indexed(site, x, [*[None] * (dim % (len(x.shape) or 1)), index]),
    "scaled_dot_product_flash_attention_for_cpu": _need_attention,
}
