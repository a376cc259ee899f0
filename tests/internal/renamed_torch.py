"""Tries manyhands on a torch that has renamed private names, and prints one line of JSON for each argument.

    python -P tests/internal/renamed_torch.py Tensor._version _fused_sgd_,_lazy_clone

Each trial is forked from this process, which has imported torch but not manyhands.
"""

import contextlib
import gc
import importlib
import inspect
import io
import json
import os
import pkgutil
import sys
import traceback

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

TRAIN = "train --model perceptron --data digits --optimizer adam(lr=0.05) --steps 9 --workers 1 --threads 1"


class HiddenAttribute:
    """An attribute that manyhands cannot read. Torch still can, as it would under the new name."""

    def __init__(self, kind, name):
        self.name = name
        self.original = inspect.getattr_static(kind, name, self)

    def __get__(self, instance, kind):
        if not sys._getframe(1).f_globals.get("__name__", "").startswith("manyhands"):
            if self.name in getattr(instance, "__dict__", ()):
                return vars(instance)[self.name]
            if self.original is not self:
                return self.original.__get__(instance, kind) if hasattr(self.original, "__get__") else self.original
        raise AttributeError(self.name)

    def __set__(self, instance, value):
        if self.original is not self and hasattr(self.original, "__set__"):
            self.original.__set__(instance, value)
        else:
            vars(instance)[self.name] = value


def hide(path):
    """Hide a name below ``torch`` from manyhands."""
    parent, _, name = f"torch.{path}".rpartition(".")
    if parent == "torch.DispatchKey":
        parse = torch._C._parse_dispatch_key
        torch._C._parse_dispatch_key = lambda key: None if key == name else parse(key)
        return
    owner = sys.modules.get(parent) or pkgutil.resolve_name(parent)
    if f"torch.{path}" in sys.modules:
        sys.modules[f"torch.{path}"] = None
    if inspect.ismodule(owner):
        getattr(owner, name)  # operators are made on demand
        fallback = getattr(owner, "__getattr__", None)
        methods = {"__getattr__": lambda _, x: fallback(x) if fallback and x != name else getattr(None, x)}
        owner.__class__ = type("Module", (type(owner),), methods)
    kind = owner if isinstance(owner, type) else type(owner)
    for base in kind.__mro__:
        getattr(base, "__annotations__", {}).pop(name, None)
    try:
        setattr(kind, name, HiddenAttribute(kind, name))
    except TypeError:  # a class of C++
        hide(path.rpartition(".")[0])


def run_script(prepare=lambda *objects: objects):
    """Train as a user's script does, and return the losses."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.Tanh(), nn.Flatten(), nn.Linear(16, 3))
    loader = DataLoader(TensorDataset(torch.randn(48, 1, 4, 4), torch.randint(3, (48,))), batch_size=8)
    model, optimizer, loader = prepare(model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9), loader)
    losses = []
    for x, y in loader:
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(x), y)
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        losses.append(loss.item())
    return losses


def try_cuda():
    from manyhands.errors import BadInput
    from manyhands.scripts.cuda_as_cpu.translations import translate_cuda

    try:
        with translate_cuda():
            assert torch.ones(2, device="cuda").cuda().tolist() == [1, 1]
    except BadInput as error:
        return str(error)
    return ""


def try_commands(expected):
    import manyhands as mh
    from manyhands import cli

    with contextlib.redirect_stderr(io.StringIO()) as errors:
        cuda = try_cuda()
        with mh.accelerate() as acceleration:
            torch.testing.assert_close(run_script(), expected, rtol=1e-5, atol=0)
    outcome = {"warnings": errors.getvalue(), "native_steps": acceleration.report().native_steps, "cuda": cuda}
    for engine in ("eager", "auto"):
        with contextlib.redirect_stdout(io.StringIO()) as output, contextlib.redirect_stderr(io.StringIO()) as errors:
            status = cli.main([*TRAIN.split(), "--json", "--engine", engine])
        outcome[engine] = errors.getvalue() if status else json.loads(output.getvalue())["test_accuracy"]
    try:
        with mh.join() as worker:
            torch.testing.assert_close(run_script(worker.prepare), expected, rtol=1e-5, atol=0)
        outcome["join"] = ""
    except mh.errors.BadInput as error:
        outcome["join"] = str(error)
    return outcome


def main(trials):
    gc.disable()
    torch.set_num_threads(1)  # a forked child cannot use its parent's threads
    for name in ("torch.utils.checkpoint", "rich.progress", "jaxtyping", "safetensors.torch"):
        importlib.import_module(name)
    expected = run_script()
    for trial in trials:
        if pid := os.fork():
            os.waitpid(pid, 0)
            continue
        try:
            for path in filter(None, trial.split(",")):
                hide(path)
            outcome = try_commands(expected)
        except BaseException:
            outcome = {"crash": traceback.format_exc()}
        os.write(1, f"{json.dumps([trial, outcome])}\n".encode())
        os._exit(0)


if __name__ == "__main__":
    main(sys.argv[1:])
