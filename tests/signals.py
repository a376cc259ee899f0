"""Count the signals that a script loses in plain Python, and under `manyhands accelerate`.

    python -m tests.signals --count 1000

Each comes at a seeded moment, and its handler raises one of four classes. It is lost if the script goes on. A tenth
come during the imports and a fiftieth during the exit, each in a process of its own. The others interrupt trainings of
new models, whose gradients have to be right afterwards. The exit status is 1 if manyhands loses more than plain Python.
"""

import argparse
import collections
import subprocess
import sys
import tempfile
from pathlib import Path

SCRIPT = """
import os, random, signal, sys, time

phase, seed, count, span_s = sys.argv[1], int(sys.argv[2]), int(sys.argv[3]), float(sys.argv[4])
chance, raised = random.Random(seed), []

def stop(number, frame, write=os.write):
    raised.append(kind())
    write(1, b"sent\\n")
    raise raised[-1]

def report_loss():
    catcher = raised[-1].__traceback__.tb_frame.f_code
    print(f"lost {catcher.co_filename}:{catcher.co_name} ({kind.__name__})")

def arm(span_s):
    global kind
    kind = chance.choice([KeyboardInterrupt, TimeoutError, RuntimeError, ValueError])
    raised.clear()
    signal.setitimer(signal.ITIMER_PROF if phase == "imports" else signal.ITIMER_REAL, chance.uniform(1e-4, span_s))

signal.signal(signal.SIGALRM, stop)
signal.signal(signal.SIGPROF, stop)  # by processor time, so that a busy machine does not move it past the imports
if phase == "imports":
    arm(span_s)
began_s = time.process_time()
import torch
from torch import nn
torch.optim.Adam(nn.Linear(2, 2).parameters())
if phase == "imports":
    while not raised:
        pass
    sys.exit(report_loss())
print("imported", time.process_time() - began_s)

def make_model():
    layers = nn.Conv2d(3, 8, 3), nn.BatchNorm2d(8), nn.Tanh(), nn.Dropout(), nn.Flatten(), nn.Linear(1568, 4)
    model = nn.Sequential(*layers)
    return model, torch.optim.Adam(model.parameters()), chance.random() < 0.5

def differentiate(x, y):
    optimizer.zero_grad()
    nn.functional.cross_entropy(model(x), y).backward(retain_graph=retains)
    return model[0].weight.grad.clone()

data = torch.utils.data.TensorDataset(torch.randn(200, 3, 16, 16), torch.randint(4, (200,)))
model, optimizer, retains = make_model()
for _ in range(count if phase == "training" else 0):
    try:
        arm(0.15)
        if chance.random() < 0.2:
            model, optimizer, retains = make_model()
        while not raised:
            for batch in torch.utils.data.DataLoader(data, 32, shuffle=True):
                differentiate(*batch)
                nn.utils.clip_grad_norm_(model.parameters(), 1.0)
                optimizer.step()
            with torch.no_grad():
                model(batch[0])
        report_loss()
    except BaseException:
        if not raised:
            raise
    torch.set_grad_enabled(True)  # a signal can break any context, and torch's new state of an optimizer
    if any(len(state) < 3 for state in optimizer.state.values()):
        optimizer.state.clear()
    results = []
    for context in (torch.enable_grad, torch.autograd.graph.save_on_cpu):  # the second leaves a step to torch
        with torch.random.fork_rng(devices=[]), context():
            results.append(differentiate(*data[:32]))
    torch.testing.assert_close(*results, rtol=1e-2, atol=1e-4)
differentiate(*data[:32])
if phase == "exit":  # Python itself ends the process whether or not it drops the exception, so that must not hang
    os.write(1, b"sent\\n")
    stop.__defaults__ = (lambda *_: None,)
    arm(0.01)
"""
LAUNCHERS = {"plain": [], "accelerated": ["-m", "manyhands", "accelerate"]}
SIGNALS_IN_A_PROCESS = 110


def run_script(launcher, phase, seed=0, count=1, span_s=0.0):
    with tempfile.TemporaryDirectory() as folder:
        (path := Path(folder, "interrupted.py")).write_text(SCRIPT)
        words = [sys.executable, *launcher, path, *map(str, (phase, seed, count, span_s))]
        done = subprocess.run(words, capture_output=True, text=True, timeout=600)
    assert phase != "training" or not done.returncode, done.stderr[-6000:]
    return done.stdout.splitlines()


def list_lost(launcher, count):
    """Send so many signals; return the phase of each lost one, and the function that has dropped it."""
    imports_s = min(float(run_script(launcher, "none")[0].split()[1]) for _ in range(3))  # the first may compile
    runs = [("imports", 1)] * (count // 10) + [("exit", 1)] * (count // 50)
    rest = count - len(runs)
    runs += [("training", min(SIGNALS_IN_A_PROCESS, rest - n)) for n in range(0, rest, SIGNALS_IN_A_PROCESS)]
    lost = []
    for seed, (phase, signals) in enumerate(runs):
        lines = run_script(launcher, phase, seed, signals, imports_s)
        assert lines.count("sent") == signals, (phase, seed, lines)
        lost += [f"{phase}: {line[5:]}" for line in lines if line.startswith("lost")]
    return lost


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--count", type=int, default=1000)
    count, lost = parser.parse_args().count, {}
    for name, launcher in LAUNCHERS.items():
        lost[name] = collections.Counter(list_lost(launcher, count))
        places = "".join(f"  {times} in {place}\n" for place, times in lost[name].most_common())
        sys.stdout.write(f"{name}: {lost[name].total()} of {count} signals were lost\n{places}")
    return int(lost["accelerated"].total() > lost["plain"].total())


if __name__ == "__main__":
    sys.exit(main())
