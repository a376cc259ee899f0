"""Record what thirty plans learn, bit for bit, to compare it with a later version of the code.

    python -m tests.trajectories before.json          # records
    python -m tests.trajectories --same before.json   # trains again, prints what differs, exit code 1 if anything does

A change that should not alter numbers shows with it that it does not. Strategies whose workers go their own ways repeat
in virtual time only, so they are simulated; PipeDream and AMPNet, which are not simulated, are left out.
"""

import argparse
import hashlib
import json
import sys
from pathlib import Path

import manyhands as mh
from manyhands.errors import BadInput

PERCEPTRON = {"model": "perceptron(hidden=20)", "optimizer": "sgd(lr=0.1, momentum=0.9)"}
CNN = {"model": "cnn", "optimizer": "sgd(lr=0.05)"}
GPT = {"model": "gpt(width=32)", "data": "tinyshakespeare", "batch_size": 4, "optimizer": "adamw(lr=1e-3)"}

#: By name: the fields that differ from the default task, and the plan.
TRAINED = {
    "one worker": (PERCEPTRON, {"workers": 1}),
    "native engine": (PERCEPTRON, {"workers": 2, "engine": "native"}),
    "shared": (PERCEPTRON, {"workers": 2, "transport": "shared"}),
    "threads": (PERCEPTRON, {"workers": 3, "transport": "threads"}),
    "gloo": (PERCEPTRON, {"workers": 2, "transport": "gloo"}),
    "cnn, adamw": ({**CNN, "optimizer": "adamw(lr=1e-3)"}, {"workers": 2}),
    "sharded update": (PERCEPTRON, {"workers": 2, "strategy": "synchronous(update='sharded')", "transport": "gloo"}),
    "median": (PERCEPTRON, {"workers": 3, "strategy": "synchronous(aggregate='median')"}),
    "top_k": (PERCEPTRON, {"workers": 2, "strategy": "synchronous(compress='top_k(ratio=0.1)')"}),
    "local": (PERCEPTRON, {"workers": 2, "strategy": "local(every=4)"}),
    "diloco": (PERCEPTRON, {"workers": 2, "strategy": "diloco(inner=4)", "transport": "gloo"}),
    "gossip": (PERCEPTRON, {"workers": 3, "strategy": "gossip"}),
    "sandblaster": ({**PERCEPTRON, "optimizer": "sgd(lr=0.1)"}, {"workers": 2, "strategy": "sandblaster"}),
    "shard 2": (CNN, {"workers": 2, "shard": 2}),
    "shard 3, gloo": (CNN, {"workers": 2, "shard": 3, "transport": "gloo"}),
    "tensor": (PERCEPTRON, {"mesh": "tensor=2"}),
    "tensor of two replicas": (PERCEPTRON, {"mesh": "data=2,tensor=2", "transport": "threads"}),
    "tensor, gloo": (CNN, {"mesh": "tensor=2", "transport": "gloo"}),
    "cannon": (PERCEPTRON, {"mesh": "tensor=4", "tensor": "cannon", "transport": "threads"}),
    "rotate": (PERCEPTRON, {"mesh": "tensor=2", "tensor": "rotate"}),
    "redundant": (PERCEPTRON, {"mesh": "tensor=2", "tensor": "redundant"}),
    "spatial": (CNN, {"mesh": "tensor=2", "tensor": "spatial"}),
    "one_weird_trick": (CNN, {"mesh": "data=2", "tensor": "one_weird_trick(scheme=b)"}),
    "gpipe": (CNN, {"mesh": "pipeline=2", "pipeline": "gpipe"}),
    "one_f_one_b, gloo": (CNN, {"mesh": "pipeline=2", "pipeline": "one_f_one_b", "transport": "gloo"}),
    "zero_bubble of two replicas": (
        PERCEPTRON,
        {"mesh": "data=2,pipeline=2", "pipeline": "zero_bubble", "transport": "threads"},
    ),
    "a transformer cut": (GPT, {"mesh": "tensor=2"}),
}
SIMULATED = {
    f"simulated {strategy}": (PERCEPTRON, {"workers": 4, "strategy": strategy})
    for strategy in ("ssp(staleness=2)", "asynchronous", "downpour", "elastic", "push_sum", "backup_workers", "hogwild")
}


def _digest(state):
    """Hash all values of a state_dict."""
    digest = hashlib.sha256()
    for name, tensor in sorted(state.items()):
        digest.update(f"{name} {tensor.dtype} {tuple(tensor.shape)} ".encode())
        digest.update(tensor.detach().cpu().contiguous().numpy().tobytes())
    return digest.hexdigest()[:16]


def _task(changes):
    return mh.Task(**{"data": "digits", "batch_size": 24, "steps": 12, "seed": 3, **changes})


def trajectories():
    """Yield each plan's name and result: the parameters' digest and the last loss, or why it was rejected."""
    for name, (task, plan) in {**TRAINED, **SIMULATED}.items():
        try:
            if name in TRAINED:
                result = mh.train(_task(task), mh.Plan(**{"engine": "eager", **plan}))
                state, history = result.model.state_dict(), result.history
            else:
                result = mh.simulate(_task(task), mh.Plan(**plan), compute_s=0.01, update_s=0.001)
                state, history = result.state, result.history
            yield name, [_digest(state), history[-1]["test_loss"]]
        except BadInput as refused:
            yield name, [f"refused: {refused}", None]


def main():
    """Record, or compare with what was recorded."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("file", type=Path)
    parser.add_argument("--same", action="store_true", help="compare with FILE; else write it")
    args = parser.parse_args()
    before = json.loads(args.file.read_text()) if args.same else {}
    now, different = {}, 0
    for name, learned in trajectories():
        now[name] = learned
        changed = args.same and before.get(name) != learned
        different += changed
        line = f"{name:32s} {learned[0][:100]} {learned[1]}" + (f"   BEFORE {before.get(name)}" if changed else "")
        sys.stdout.write(line + "\n")
        sys.stdout.flush()
    if not args.same:
        args.file.write_text(json.dumps(now, indent=1))
    return min(different, 1)


if __name__ == "__main__":
    sys.exit(main())
