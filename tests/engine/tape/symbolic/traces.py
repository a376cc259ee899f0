"""Compares a symbolic recording, evaluated at other sizes, with a static recording at those sizes."""

import contextlib

import torch
from torch.overrides import TorchFunctionMode

from manyhands.engine.tape.ir.instructions import View, flatten
from manyhands.engine.tape.ir.sizes import Real, Size, SizeSpace, get_hint
from manyhands.engine.tape.ir.tables import compile_table
from manyhands.engine.tape.replay.check import differentiate
from manyhands.engine.tape.trace.graph import SavedValues
from manyhands.engine.tape.trace.recorder import AtenRecorder
from manyhands.engine.tape.trace.symbolic import SymbolicRecorder


class Calls(TorchFunctionMode):
    def __init__(self, recorder):
        super().__init__()
        self.recorder = recorder

    def __torch_function__(self, func, types, args=(), kwargs=None):
        if func is torch.autograd.grad:
            return func(*args, **kwargs)
        return self.recorder.call(func, args, kwargs or {})


class Trace:
    """Records ``step(new, *sizes)`` and its backward pass; ``new(*shape)`` makes an input."""

    def __init__(self, step, sizes, *, is_symbolic=True, parameters=(), has_hooks=True):
        self.step = step
        self.options = {"parameters": list(parameters), "has_hooks": has_hooks}
        self.space = SizeSpace()
        self.recorder = recorder = SymbolicRecorder(self.space) if is_symbolic else AtenRecorder()
        self.leaves = [x for x in self.options["parameters"] if x.requires_grad]
        sizes = [recorder.to_argument(self.space.add_symbol(n)) if is_symbolic else n for n in sizes]
        factor = torch.ones(())
        torch.default_generator.manual_seed(0)
        with SavedValues(recorder, {}, []).hooks() if has_hooks else contextlib.nullcontext(), recorder:
            with Calls(recorder):
                results = [x for x in flatten(step(self.new, *sizes)) if isinstance(x, torch.Tensor)]
            if losses := [(x * x).sum() for x in results if x.requires_grad and x.dtype is torch.float32]:
                results += differentiate([sum(losses)], dict(enumerate(self.leaves)), [factor], retain=False).values()
        recorder.finish()
        self.values = [recorder.unwrap(x) for x in results]
        self.views = [recorder.view_of(x) for x in results]

    def new(self, *shape, below=None, like=None):
        shape = [self.recorder.from_result(n) for n in shape]
        hints = [get_hint(n) for n in shape]
        with torch._C.DisableTorchFunction(), torch._C._DisableTorchDispatch():
            x = torch.rand(hints) if below is None else torch.randint(below, hints)
            if like is not None:
                x = like.detach().flatten()[torch.arange(x.numel()) % max(like.numel(), 1)].view(hints).clone()
            x = self.recorder.wrap(x, shape, View.new([n or 1 for n in shape]).stride)
        if below is None if like is None else like.requires_grad:
            self.leaves.append(x.requires_grad_())
        return x

    def accepts(self, sizes):
        return all(compile_table([guard])(sizes)[0] for guard in self.space.guards)

    def describe(self, sizes):
        buffers = {}
        numbers = {}
        workspaces = [x.results[3] for x in self.recorder.code if x.operator is torch.ops.aten.mkldnn_rnn_layer.default]

        def evaluate(x):
            if isinstance(x, View):
                if x in workspaces:
                    return "workspace"
                shape = evaluate(x.shape)
                stride = [step for n, step in zip(shape, evaluate(x.stride), strict=True) if n > 1 and all(shape)]
                last = evaluate(x.offset) + sum((n - 1) * s for n, s in zip(shape, evaluate(x.stride), strict=True))
                assert not all(shape) or last * x.dtype.itemsize < evaluate(x.buffer.size_B)
                return buffers.setdefault(x.buffer, len(buffers)), evaluate(x.offset), shape, stride, x.dtype
            if isinstance(x, list | tuple):
                return [evaluate(item) for item in x]
            if isinstance(x, Size | Real):
                return numbers[x] if x in numbers else numbers.setdefault(x, compile_table([x])(sizes)[0])
            assert not isinstance(x, torch.SymInt | torch.SymFloat)
            return x if x == x else "nan"

        calls = [(str(x.operator), x.args, sorted(x.kwargs.items()), x.results) for x in self.recorder.code]
        return evaluate([*calls, self.views])

    def record_static(self, sizes):
        return Trace(self.step, sizes, is_symbolic=False, **self.options)

    def compare(self, sizes):
        assert self.accepts(sizes), (sizes, self.recorder.underived, list(self.space.guards))
        static = self.record_static(sizes)
        for actual, expected in zip(self.describe(sizes), static.describe(sizes), strict=True):
            assert actual == expected, f"at {sizes}:\n{actual}\n{expected}"
        if list(sizes) == [symbol.value for symbol in self.space.symbols]:
            torch.testing.assert_close(self.values, static.values, rtol=0, atol=0, equal_nan=True)
