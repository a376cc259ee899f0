"""`manyhands check` compares what the user sees, up to the end of a short script."""

import textwrap
from pathlib import Path

import pytest

from manyhands.scripts.check import output_comparison, recorder
from manyhands.scripts.check.output_comparison import compare_outputs
from manyhands.scripts.check.runner import CheckRunner
from tests.scripts.check.test_check import check
from tests.waiting import HANG_GUARD_S

#: An epoch has eight steps.
SCRIPT = """
import csv, datetime, json, logging, os, pathlib, random, sys, time, timeit
import numpy as np, torch
from safetensors.torch import save_file
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset
import manyhands as mh
worker = mh.join()
logging.basicConfig(level="INFO", stream=sys.stdout, format="%(created)f %(message)s")
x = torch.randn(125, 8)
data = TensorDataset(x, (x[:, :3] + torch.randn(125, 3)).argmax(1))
model = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, 3))
optimizer = torch.optim.Adam(model.parameters(), 0.02)
model, optimizer, loader, test = worker.prepare(model, optimizer, DataLoader(data, 16, True), DataLoader(data, 32))
for epoch in range(3):
    began, total, seen, losses = time.time(), 0.0, 0, []
    date, timer, cpu, hits = datetime.datetime.now(), timeit.default_timer(), os.times(), 0
    model.train()
    for inputs, labels in loader:
        optimizer.zero_grad()
        (loss := F.cross_entropy(scores := model(inputs), labels)).backward()
        optimizer.step()
        total, seen = total + loss.item() * len(inputs), seen + len(inputs)
        losses.append(loss.item())
        hits += int((scores.argmax(1) == labels).sum())
        print(f"[{seen}/125] {loss.item():.4f} {(scores.argmax(1) == labels).float().mean():.2f}")
    model.eval()
    with torch.no_grad():
        outputs, targets = map(torch.cat, zip(*[(model(a), b) for a, b in test]))
        correct = int((outputs.argmax(1) == targets).sum())
"""
FIRST_ADDED_LINE = len(SCRIPT.splitlines()) + 1
WRONG = {
    "halved": "print(f'accuracy={correct / 125:.3f} in {time.time() - began:.2f} s')",
    "count": "worker.is_main and print(f'Accuracy: {correct}/125')",
    "own_part": "print(f'val loss {F.cross_entropy(outputs, targets):.4f}')",
    "epoch_loss": "print(f'epoch {epoch} loss {total / 125:.4f}')",
    "summed_twice": "print(worker.sum(worker.sum(correct)))",
    "worker_log": "worker.log(accuracy=correct / 125)",
    "logging": "logging.info('accuracy %.1f%%', correct / 1.25)",
    "written": "sys.stdout.write(f'{correct / 125:.3f}'), sys.stdout.write('\\n')",
    "predictions": "torch.save(outputs, 'predictions.pt')",
    "best": "torch.save({'model': model.state_dict(), 'best': correct / 125}, 'last.pt')",
    "confusion": "np.save('confusion.npy', torch.bincount(3 * targets + outputs.argmax(1), minlength=9).numpy())",
    "safetensors": "save_file({'mean': outputs.mean(0)}, 'mean.safetensors')",
    "thousands": "print(f'{20 * correct:,} points')",
    "marked": "print(f'accuracy {correct / 125:.3f}' + ' (best)' * (worker.size == 1))",
    "at_the_end": "epoch == 2 and print('test', correct / 125)",
    "beside_a_time": "print(datetime.datetime.now() - date, (time.time() - began) // 60, 'm', correct / 125)",
    "halved_training": "print(f'train accuracy {hits / 125:.3f}')",
    "beside_training": "print(f'{hits / seen:.3f} {F.cross_entropy(outputs, targets):.4f}')",
    "json": "worker.is_main and (json.dump({'acc': correct / 125}, open('m.json', 'w')), json.load(open('m.json')))",
    "csv": "csv.writer(open('log.csv', 'a', newline='')).writerow([epoch, correct / 125])",
    "text": "pathlib.Path('result.txt').write_text(str(correct))",
    "standard_error": "sys.stderr.write(f'{correct}\\n')",
    "arrays": "np.savez('all.npz', outputs=outputs.numpy())",
    "table": "np.savetxt('classes.csv', outputs.argmax(1).numpy())",
    "noisy": "print(sum(model(a + 0.01 * torch.randn_like(a)).square().sum().item() for a, _ in test))",
}
RIGHT = {
    "summed": "print(f'accuracy={worker.sum(correct) / 125:.3f}', worker.sum(total) / 125)",
    "unprepared": "worker.is_main and worker.log(loss=F.cross_entropy(model(x), data.tensors[1]))",
    "last_loss": "print(epoch, loss.item(), loss)",
    "mean_loss": "print(epoch, np.mean(losses), sum(losses), f'train loss {total / seen:.4f}')",
    "times": "sum(range(10**7 * worker.size)), print(f'{time.time() - began:.1f} {125 / (time.time() - began):.0f}')",
    "training_accuracy": "print(f'{hits / seen:.3f}', worker.sum(correct))",
    "training_accuracy_of_one": "worker.is_main and print(f'{hits / seen:.3f}')",
    "durations": "print((datetime.datetime.now() - date).total_seconds(), "
    "timeit.default_timer() - timer, os.times().elapsed - cpu.elapsed)",
    "text_files": "open(f'own-{worker.rank}.txt', 'a').write(str(correct)); "
    "pathlib.Path('all.txt').write_text(f'{worker.sum(correct)} {time.time()}')",
    "date": "logging.info('%s %s', datetime.datetime.now(), time.ctime())",
    "setup": "print(worker.size, os.getpid(), object(), f'{torch.get_num_threads()} threads'), print(worker.report())",
    "gathered": "torch.save(worker.gather(outputs), 'predictions.pt')",
    "own_files": "torch.save(outputs, f'predictions-{worker.rank}.pt')",
    "checkpoint": "torch.save([model.state_dict(), optimizer.state_dict(), torch.get_rng_state(), random.getstate(), "
    "np.random.get_state(), {'loss': loss, 'history': losses}], 'last.pt')",
    "noisy": "print(worker.sum(sum(model(a + torch.randn_like(a)).square().sum().item() for a, _ in test)))",
    "schedule": "optimizer.param_groups[0]['lr'] *= worker.sum(total) / 125; print(optimizer.param_groups[0]['lr'])",
}


@pytest.fixture
def check_ending(tmp_path, monkeypatch):
    def check_ending(text, head=""):
        monkeypatch.chdir(tmp_path)
        Path("train.py").write_text(head + SCRIPT + textwrap.indent(text, " " * 8))
        return check(Path("train.py"))

    return check_ending


@pytest.fixture
def check_lines(check_ending, monkeypatch):
    """``check_lines(lines)`` checks one script that has them all.

    It returns the verdict, and by name the step after which a line's output first differs.
    """
    compare, comparisons = output_comparison.compare_outputs, []

    def keep_comparison(*traces):
        comparisons.append(compare(*traces))
        return comparisons[-1]

    def check_lines(lines):
        patience = f"import {recorder.__name__} as e; e.MAX_ENDING_S = e.MAX_EXTENSION_S = {HANG_GUARD_S}"
        verdict = check_ending("\n".join(lines.values()), head=patience)
        names = {f"train.py:{number}": name for number, name in enumerate(lines, FIRST_ADDED_LINE)}
        outputs = [difference.expected for difference in reversed(comparisons[-1].differences)]
        return verdict, {names[output["line"]]: output["updates"] for output in outputs}

    monkeypatch.setattr(output_comparison, "compare_outputs", keep_comparison)
    return check_lines


@pytest.mark.slow
def test_each_output_that_differs_is_found_with_its_line(check_lines):
    verdict, steps = check_lines(WRONG)
    assert steps == dict.fromkeys(WRONG, 8) | {"at_the_end": 24}
    assert (verdict.finding.code, verdict.finding.step) == ("output", 8)
    assert f"train.py:{FIRST_ADDED_LINE} " in verdict.finding.summary


@pytest.mark.slow
def test_right_outputs_raise_no_alarm(check_lines):
    verdict, steps = check_lines(RIGHT)
    assert steps == {}
    assert (verdict.finding, verdict.steps) == (None, 24)
    assert "worker 0's part of the training batches" in " ".join(verdict.notes)
    assert "what the script does after" not in verdict.uncovered[0]


@pytest.mark.slow
@pytest.mark.parametrize("rest", ["epoch and 1 / 0", "epoch and __import__('threading').Event().wait()"])
@pytest.mark.sampled
def test_a_script_that_fails_later_or_takes_long_is_checked_past_its_first_epoch(check_ending, rest):
    verdict = check_ending(f"import {recorder.__name__} as e; e.MAX_ENDING_S = 2; {rest}")
    assert (verdict.finding, verdict.steps, verdict.uncovered[0]) == (None, 9, "what the script does after step 9")


@pytest.mark.slow
def test_a_run_that_is_ended_while_it_saves_weights_leaves_no_torn_file_to_the_workers(check_ending, monkeypatch):
    def run_workers(runner):
        raise LookupError([path.stat().st_size for path in (runner.scratch / "weights").iterdir()])

    monkeypatch.setattr(CheckRunner, "run_workers", run_workers)
    stall = "lambda path, _: (path.touch(), __import__('threading').Event().wait())"
    with pytest.raises(LookupError) as stopped:
        check_ending(
            f"import {recorder.__name__} as e; e.MAX_ENDING_S = 2; epoch and setattr(e.Path, 'write_bytes', {stall})"
        )
    sizes_B = stopped.value.args[0]
    assert len(sizes_B) >= 9
    assert min(sizes_B) == max(sizes_B) > 0


@pytest.mark.slow
def test_a_learning_rate_from_one_workers_loss_is_found(check_ending):
    assert check_ending("optimizer.param_groups[0]['lr'] *= total / 125").finding.step == 9


@pytest.mark.slow
def test_an_evaluation_that_takes_too_long_is_left_out(check_ending):
    hurry = f"import {recorder.__name__} as e; e.MAX_EXTENSION_S = 2"
    verdict = check_ending("import threading; threading.Event().wait()", head=hurry)
    assert (verdict.finding, verdict.steps) == (None, 5)
    assert "--steps 9" in verdict.notes[-1]


@pytest.mark.parametrize(
    ("one", "two", "numbers"),
    [
        ("accuracy 0.688", "accuracy 0.352", ("0.688", "0.352")),
        ("accuracy 0.688", "accuracy 0.689", None),
        ("epoch 1:69.5% after 0:00:12", "epoch 1:35.0% after 0:00:07", ("69.5", "35.0")),
        ("accuracy 0.688", "accuracy 0.690", ("0.688", "0.690")),
        ("f1=0.5", "f1=nan", ("0.5", "nan")),
        ("time 3.5 top-1: 88", "time 1.2 top-1: 87", ("88", "87")),
        ("took 3 seconds, 0.9", "took 2 seconds, 0.4", ("0.9", "0.4")),
        ("12.5 ms, 300 samples/s, 20 MiB", "7.5 ms, 500 samples/s, 31 MiB", None),
        ("{'eval_runtime': 0.5, 'steps_per_second': 8.0}", "{'eval_runtime': 0.2, 'steps_per_second': 20.0}", None),
    ],
)
def test_numbers_in_a_line_are_told_from_times(one, two, numbers):
    def make_trace(text):
        output = {"verb": "prints", "text": text, "tensor": None, "line": "", "updates": 0, "is_about_batch": False}
        return {"outputs": [output], "features": {}, "updates": []}

    found = compare_outputs(make_trace(one), [make_trace(two)] * 2).differences
    assert [difference.numbers for difference in found] == [numbers] * bool(numbers)
