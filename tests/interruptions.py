"""Interrupt a training in each function of the engine, once for each caller, and check its later gradients.

    python -m tests.interruptions [STRIDE]

Signals at random moments seldom meet the first run of a function. Here the process forks at each, and the child raises
KeyboardInterrupt there, as a handler would. With a stride, only one of so many is tried. It needs Linux.
"""

import ctypes
import os
import signal
import sys
import traceback
from pathlib import Path

import torch
from torch import nn

import manyhands as mh
from tests.engine.tape.databases import without_budget

PACKAGE = str(Path(mh.__file__).parent)
#: An interrupted compilation is discarded as a whole.
SKIPPED = "/lower/", "/passes/", "/trace/", "/operators/"
DEADLINE_S = 60
fork = ctypes.PyDLL(None).fork  # without the handlers by which the engine would notice


def differentiate(model, batch, *, retains):
    model.zero_grad()
    nn.functional.cross_entropy(model(batch[0]), batch[1]).backward(retain_graph=retains)
    return model[0].weight.grad.clone()


def train(model, optimizer, *, retains, checks=False):
    for _ in range(4):
        batch, state = (torch.randn(8, 6), torch.randint(4, (8,))), torch.get_rng_state()
        found = differentiate(model, batch, retains=retains)
        if checks:
            torch.set_rng_state(state)
            with torch.autograd.graph.save_on_cpu():  # which leaves a step to torch
                torch.testing.assert_close(found, differentiate(model, batch, retains=False), rtol=1e-3, atol=1e-5)
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        with torch.no_grad():
            model(batch[0])


def sweep(seen, stride, *, retains):
    """Return the number of interruptions after which the training fails."""
    model = nn.Sequential(nn.Linear(6, 9), nn.BatchNorm1d(9), nn.Tanh(), nn.Dropout(), nn.Linear(9, 4))
    optimizer, parent, failures = torch.optim.SGD(model.parameters(), lr=0.1), os.getpid(), []

    def interrupt(frame, event, _):
        code = frame.f_code
        is_ours = code.co_filename.startswith(PACKAGE) and not any(part in code.co_filename for part in SKIPPED)
        if (
            event == "call"
            and is_ours
            and (key := (code, frame.f_back.f_code, retains)) not in seen
            and not code.co_name.startswith("<")
        ):
            seen.add(key)
            if len(seen) % stride:
                return
            if not (child := fork()):
                signal.alarm(DEADLINE_S)
                raise KeyboardInterrupt
            if os.waitpid(child, 0)[1]:
                failures.append(code)
                sys.stderr.write(f"^ after {code.co_qualname}, called by {frame.f_back.f_code.co_qualname}\n")

    try:
        try:
            sys.setprofile(interrupt)
            train(model, optimizer, retains=retains)
        except KeyboardInterrupt:
            if os.getpid() == parent:
                raise
        sys.setprofile(None)
        torch.set_grad_enabled(True)
        train(model, optimizer, retains=retains, checks=True)
    except Exception:
        traceback.print_exc(-2)
        os._exit(1)
    if os.getpid() != parent:
        os._exit(0)
    return len(failures)


def main(stride=1):
    torch.set_num_threads(1)
    with without_budget(), mh.accelerate():
        model = nn.Sequential(nn.Linear(6, 4))  # so that no child repeats the imports
        train(model, torch.optim.SGD(model.parameters()), retains=False, checks=True)
        seen = set()
        failures = sum(sweep(seen, stride, retains=retains) for retains in (False, True))
    sys.stderr.write(f"{failures} of {len(seen) // stride} interruptions have broken the training\n")
    return int(bool(failures))


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
