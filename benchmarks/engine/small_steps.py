"""What the engine itself costs: work so small that its kernels hardly count, in PyTorch and with `mh.accelerate`.

    perceptron  a training step of an nn.Sequential of 32-64-64-10 with ReLU, cross-entropy and Adam, on a batch of 32
    own_class   the same with a forward() of the user's, whose Python cannot be skipped
    policy      an nn.Sequential of 8-64-64-4 with tanh that acts on one state, without gradients
    region      five elementwise calls on 32 × 32 numbers that end before the loss, forward and backward
    llama       a step of Transformers' Llama, 30 layers of width 48 with PEFT's LoRA and AdamW, on 2 × 16 tokens

These are times of one repetition after a warm-up, unlike those of trainings.py. The candidates run in alternating
slices (see `harness.stopwatch`), each for the same time.

    python -m benchmarks.engine.small_steps [--cases perceptron,policy] [--against COMMIT] [--json FILE]
"""

from __future__ import annotations

import importlib
import itertools
from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from benchmarks.harness.cases import compare_cases, make_parser
from benchmarks.harness.stopwatch import read_clock, wait_for_rivals

#: The Llama takes a hundred times as long as the others, so it is repeated less often.
WARM_UP, REPETITIONS, LLAMA_SHARE = 300, 50, 8


class _OwnSequence(nn.ModuleList):
    def forward(self, x: Tensor) -> Tensor:
        for layer in self:
            x = layer(x)
        return x


def make_perceptron(*, is_stock: bool = True) -> Callable[[], object]:
    """Return a training step. Its labels are noise, so the gradients never vanish."""
    model = nn.Sequential(nn.Linear(32, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
    model = model if is_stock else _OwnSequence(model)
    optimizer = torch.optim.Adam(model.parameters())
    batches = itertools.cycle([(torch.randn(32, 32), torch.randint(10, (32,))) for _ in range(256)])

    def step() -> None:
        x, y = next(batches)
        optimizer.zero_grad()
        F.cross_entropy(model(x), y).backward()
        optimizer.step()

    return step


def make_policy() -> Callable[[], object]:
    """Return a call of a policy."""
    model = nn.Sequential(nn.Linear(8, 64), nn.Tanh(), nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 4))
    states = itertools.cycle([torch.randn(1, 8) for _ in range(256)])

    def act() -> Tensor:
        with torch.no_grad():
            return model(next(states))

    return act


class _Gate(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.scale = nn.Parameter(torch.ones(32))

    def forward(self, x: Tensor) -> Tensor:
        return ((x * self.scale).tanh() + x).sigmoid() * x


def make_region() -> Callable[[], object]:
    """Return a forward and a backward pass. The argument of the latter makes the calls a region."""
    model, x, gradient = _Gate(), torch.randn(32, 32), torch.randn(32, 32)
    return lambda: model(x).backward(gradient)


def make_llama() -> Callable[[], object]:
    """Return a training step, in which the model fills no cache of keys, as under a trainer."""
    peft, transformers = map(importlib.import_module, ("peft", "transformers"))
    widths = {"hidden_size": 48, "intermediate_size": 96, "num_attention_heads": 3, "num_key_value_heads": 1}
    base = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=256, num_hidden_layers=30, **widths))
    model = peft.get_peft_model(base, peft.LoraConfig(target_modules=["q_proj", "v_proj"])).train()
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], 1e-4)
    batches = itertools.cycle(torch.randint(256, (256, 2, 16)))

    def step() -> None:
        x = next(batches)
        optimizer.zero_grad()
        model(input_ids=x, labels=x, use_cache=False).loss.backward()
        optimizer.step()

    return step


TITLES = {
    "perceptron": "a step of a 32-64-64-10 `nn.Sequential` with Adam, on 32 samples",
    "own_class": "that step with a `forward` of your own",
    "policy": "an 8-64-64-4 `nn.Sequential` that acts on one state",
    "region": "five elementwise calls as a region, forward and backward",
    "llama": "a step of a narrow Llama of 30 layers with LoRA",
}
CASES = {
    "perceptron": make_perceptron,
    "own_class": partial(make_perceptron, is_stock=False),
    "policy": make_policy,
    "region": make_region,
    "llama": make_llama,
}


def time_case(name: str, seconds: float) -> float:
    """Return the mean time of a repetition in this process."""
    torch.manual_seed(0)
    repeat = CASES[name]()
    share = LLAMA_SHARE if name == "llama" else 1
    for _ in range(WARM_UP // share):
        repeat()
    wait_for_rivals()
    began_s, count = read_clock(), 0
    while read_clock() - began_s < seconds or not count:
        for _ in range(REPETITIONS // share):
            repeat()
        count += REPETITIONS // share
    return (read_clock() - began_s) / count


def main() -> None:
    """Measure and print."""
    parser = make_parser(__doc__, CASES)
    parser.add_argument("--seconds", type=float, default=5.0, help="of each candidate and case (default: 5)")
    parser.add_argument("--quick", dest="seconds", action="store_const", const=0.1, help="a smoke test")
    options = parser.parse_args()
    compare_cases("small_steps", TITLES, options, partial(time_case, seconds=options.seconds), unit="µs")


if __name__ == "__main__":
    main()
