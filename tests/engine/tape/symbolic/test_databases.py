"""On PyTorch's own samples, a symbolic recording equals the static one at other sizes that pass its guards."""

import pytest
import torch

from manyhands.engine.tape.ir import deferrable
from manyhands.engine.tape.trace.recorder import LazyConjugate
from tests.engine.tape.databases import isolate_torch_tests, spread
from tests.engine.tape.symbolic.traces import Trace
from tests.engine.tape.test_databases import STRIDE, UNDEFINED, load

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3600)]

SAMPLES = 8
#: These have indices that kernels check when they run, read memory without an operator, and are not deterministic.
SKIPPED = ("__getitem__", "tensor_split", "linalg.lstsq", *UNDEFINED)


def substitute(tree, new, replace_dim, replace_integer):
    if isinstance(tree, torch.Tensor):
        shape = [replace_dim(n) if n > 1 else n for n in tree.shape]
        return new(*shape, like=tree * 0 if tree.dtype in (torch.int32, torch.int64) else tree)  # 0 is always in range
    if isinstance(tree, list | tuple):
        items = [substitute(x, new, replace_dim, replace_integer) for x in tree]
        return items if isinstance(tree, list) else tuple(items)
    return replace_integer(tree) if type(tree) is int and 1 < tree < 100 else tree


def check_sample(entry, sample, *, varies_integers):
    """Give each dim a symbol of its own; change them one by one, and all that are equal together."""
    tree = [sample.input, *sample.args], list(sample.kwargs.values())
    sizes = []
    substitute(tree, lambda *_, like: None, sizes.append, sizes.append if varies_integers else int)

    def step(new, *symbols):
        symbols = iter(symbols)
        with torch._C.DisableTorchFunction(), torch._C._DisableTorchDispatch():
            args, named = substitute(
                tree, new, lambda _: next(symbols), lambda n: next(symbols) if varies_integers else n
            )
        return entry.op(*args, **dict(zip(sample.kwargs, named, strict=True)))

    try:
        for call in Trace(step, sizes, is_symbolic=False).recorder.code:
            deferrable.require_listed(call.operator)
    except Exception:
        return None
    try:
        trace = Trace(step, sizes)
    except LazyConjugate:  # such a step gets a program for each size
        return None
    trace.compare(sizes)
    groups = [[i] for i in range(len(sizes))] + [[i for i, n in enumerate(sizes) if n == m] for m in set(sizes)]
    others = {
        tuple(max(2, n + change) if i in group else n for i, n in enumerate(sizes))
        for group in groups
        for change in (-100, 3)
    }
    for other in filter(trace.accepts, sorted(others - {tuple(sizes)})):
        trace.compare(other)
    return trace


def list_samples(entry):
    if entry.name.startswith(SKIPPED) or torch.float32 not in entry.supported_dtypes("cpu"):
        return []
    torch.manual_seed(0)
    return spread(entry.sample_inputs("cpu", torch.float32, entry.supports_autograd), SAMPLES)


@pytest.mark.parametrize("stride", [STRIDE, pytest.param(1, marks=pytest.mark.extra)])
def test_samples_equal_static_recordings_at_other_sizes(stride):
    failures = {}
    with isolate_torch_tests():
        for entry in load("common_methods_invocations", "op_db")[::stride]:
            for index, sample in enumerate(list_samples(entry)):
                try:
                    check_sample(entry, sample, varies_integers=index % 2 == 1)
                except Exception as error:
                    failures[entry.full_name] = repr(error)
    assert not failures
