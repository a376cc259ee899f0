"""Lightning's Trainer and Fabric on several workers, against Lightning's own single process."""

import importlib.util
import os
import subprocess
import sys
import warnings
from pathlib import Path
from unittest.mock import patch

import pytest
import torch

from manyhands.errors import WorkerFailed
from tests.scripts.user_loop.running import NoWorker, assert_all_equal, fresh, on_workers, unexpected, warnings_logged

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(importlib.util.find_spec("lightning") is None, reason="needs the extra `lightning`"),
]


def script(worker, name, **options):
    with warnings.catch_warnings(), patch.dict(os.environ):
        warnings.simplefilter("ignore")  # Lightning advises on loaders and folders
        return getattr(importlib.import_module("tests.integrations.lightning_scripts"), name)(worker, **options)


def fit_without_warnings(worker, **options):
    with warnings_logged() as messages:
        result = script(worker, "fit", **options)
    assert not unexpected(messages), messages
    return result


def alone(name, dtype="float64", **options):
    with fresh(dtype):
        return script(NoWorker(), name, **options)


def together(name, size=2, plan=None, **options):
    return on_workers(script, size, plan, name=name, **options)


@pytest.fixture
def folder(tmp_path):
    return str(tmp_path)


@pytest.fixture
def other_folder(tmp_path_factory):
    return str(tmp_path_factory.mktemp("alone"))


BY_NORM = {"gradient_clip_val": 0.3, "accumulate_grad_batches": 2}
BY_VALUE = {"gradient_clip_val": 0.02, "gradient_clip_algorithm": "value"}
TRAININGS = {
    "usual": {},
    "clipped and accumulated": BY_NORM,
    "clipped by value": BY_VALUE,
    "summed loss": {"reduction": "sum", "accumulate_grad_batches": 3},
    "one cycle": {"module": "OneCycle"},
    "metrics computed in another stage": {"module": "LateMetrics"},
    "averaged weights": {"module": "Averaged"},
    "two loaders": {"module": "TwoLoaders"},
    "plateau": {"module": "Plateau"},
    "new parameter group": {"module": "Growing"},
    "two optimizers": {"module": "Adversaries"},
    "read ahead": {"stream": True, **BY_NORM},
    "read ahead with two optimizers": {"stream": True, "module": "Adversaries"},
    "read ahead and cut short": {"stream": True, "limit_train_batches": 4},
    "cut short": {"limit_train_batches": 3, "max_steps": 7},
    "validated within a step": {"val_check_interval": 3, **BY_NORM},
    "reloaded": {"reload_dataloaders_every_n_epochs": 1, "shuffle": False},  # Lightning draws a spare seed
}


@pytest.mark.parametrize(
    ("size", "training"),
    [
        (1, "usual"),
        *((2 + i % 2, name) for i, name in enumerate(TRAININGS) if name != "clipped and accumulated"),
        pytest.param(2, "clipped and accumulated", marks=pytest.mark.e2e("lightning")),
    ],
)
@pytest.mark.sampled(count=2)
def test_weights_metrics_and_predictions_are_those_of_one_process(training, size):
    results = on_workers(fit_without_warnings, size, **TRAININGS[training])
    assert_all_equal(results, alone("fit", **TRAININGS[training]))


@pytest.mark.parametrize("options", [BY_NORM, BY_VALUE])
def test_a_sharded_update_clips_the_whole_gradient(options):
    assert_all_equal(together("fit", 2, {"shard": 1}, **options), alone("fit", **options))


@pytest.mark.parametrize(("precision", "tolerance"), [("32-true", 1e-6), ("64-true", 1e-12), ("bf16-mixed", 2**-7)])
def test_a_precision_differs_by_its_rounding(precision, tolerance):
    options = {"dtype": "float32", "precision": precision}
    assert_all_equal([result[0] for result in together("fit", **options)], alone("fit", **options)[0], tolerance)


@pytest.mark.parametrize(
    ("plan", "options"),
    [
        (None, {"module": "Normalized", "shuffle": False, **BY_NORM}),
        (None, {"module": "Stateful", "use_distributed_sampler": False}),
        ({"compress": "int8"}, BY_VALUE),
        ("local(every=4)", {"module": "Normalized", "shuffle": False}),
        ("local(every=4)", {"module": "Averaged"}),
        ("local(every=4)", {"stream": True, **BY_NORM}),
    ],
)
def test_workers_end_identical_where_one_process_would_differ(plan, options):
    assert torch.equal(*(result[0] for result in together("fit", 2, plan, **options)))


def test_a_script_may_fit_several_times():
    assert_all_equal(together("fit_again"), alone("fit_again"))


@pytest.mark.parametrize("plan", ["local(every=3)", "downpour"])
def test_a_relaxed_strategy_may_fit_several_times(plan):
    assert torch.equal(*together("fit_again", 2, plan))


def test_training_follows_a_search_for_the_learning_rate(folder):
    assert_all_equal(together("tune", folder=folder), alone("tune", folder=folder))


def test_replaced_loaders_are_freed():
    assert max(together("loaders_alive")) <= 2


def test_user_sharded_validation_is_reduced():
    assert_all_equal(together("divided_validation", 3), alone("divided_validation"))


def test_all_stop_early_and_one_writes_the_best_checkpoint(folder, other_folder):
    expected, writes = alone("stop_early", folder=other_folder)
    results, written = zip(*together("stop_early", 3, folder=folder), strict=True)
    assert_all_equal(results, expected)
    assert (expected[0], written) == (3, (writes, 0, 0))
    assert os.listdir(folder) == os.listdir(other_folder)


@pytest.mark.parametrize("shard", [0, 1])
def test_a_checkpoint_resumes_on_other_workers_and_in_plain_lightning(shard, folder, other_folder):
    together("resume", 2, {"shard": shard}, folder=folder, epochs=1)
    together("resume", 3, {"shard": shard}, folder=folder, epochs=2)
    assert_all_equal([alone("resume", folder=folder, epochs=3)], alone("resume", folder=other_folder, epochs=3))


#: The Trainer takes every second one, and Fabric the others.
RELAXED = ["local(every=3)", "diloco(inner=3)", "gossip", "push_sum", "downpour", "ssp", "elastic", "hogwild"]


@pytest.mark.parametrize(("plan", "module"), [*((x, "Classifier") for x in RELAXED[::2]), (RELAXED[0], "Adversaries")])
def test_relaxed_strategies_validate_save_and_end_with_synchronized_weights(plan, module, folder):
    results = together("relaxed", 3, plan, folder=folder, module=module)
    saved = results[0][1]
    assert len(saved) == 7
    assert not torch.equal(saved[0], saved[-1])
    assert_all_equal(results, (saved, saved, saved[-1]), 0)


def test_local_ends_with_synchronized_weights_without_validation(folder):
    assert torch.equal(*(result[2] for result in together("relaxed", 2, RELAXED[0], folder=folder, watched=False)))


@pytest.mark.parametrize("plan", ["diloco(inner=3)", "downpour"])
@pytest.mark.sampled
def test_a_relaxed_strategy_resumes_from_the_saved_weights(plan, folder):
    start, saved = (together("resume", 2, plan, folder=folder, epochs=n)[0] for n in (0, 12))
    resumed, other = together("resume", 2, plan, folder=folder, epochs=13)
    assert torch.equal(resumed, other)
    assert 0 < resumed.dist(saved) < resumed.dist(start) / 10  # the learning rate has fallen to 4 %


@pytest.mark.parametrize(
    ("plan", "options", "cure"),
    [
        ({"shard": 3}, {}, "Use shard=1"),
        ({"micro_batches": 2}, {}, "accumulate_grad_batches=2"),
        (None, {"module": "Stateful"}, "use_distributed_sampler=False"),
        (None, {"devices": 4}, "manyhands run --workers 4"),
        (None, {"sync_batchnorm": True}, "--batch-norm global"),
        (None, {"val_check_interval": "00:00:01:00"}, "number of batches"),
    ],
)
def test_unsupported_settings_are_rejected_with_advice(plan, options, cure):
    assert all(cure in message for message in together("refusal", 2, plan, **options))


@pytest.mark.parametrize(("shard", "clip"), [(0, "max_norm"), (1, "clip_val"), (3, "max_norm")])
def test_fabric_trains_and_resumes_as_one_process(shard, clip, folder, other_folder):
    for size in (2, 3):
        results = together("fabric_loop", size, {"shard": shard}, folder=folder, clip=clip)
        assert_all_equal(results, alone("fabric_loop", folder=other_folder, clip=clip))


@pytest.mark.parametrize("plan", RELAXED[1::2])
def test_fabric_saves_and_loads_synchronized_weights(plan, folder):
    trained = together("fabric_loop", 2, plan, folder=folder)
    assert_all_equal([*trained, *together("fabric_loop", 2, plan, folder=folder, epochs=0)], trained[0])


def test_fabrics_collectives_reach_all_workers(folder):
    expected = {"first": "data", "reduced": [1, 3, 2], "gathered": [0, 1, 2], "broadcast": "2", "metric": 3}
    assert together("fabric_collectives", 3, folder=folder) == [expected | {"refused": 2}] * 3


def test_an_exception_on_one_worker_ends_all(folder):
    with pytest.raises(WorkerFailed, match="bad sample"):
        together("raise_on_one", folder=folder)


SCRIPT = """
import lightning as L, torch
from manyhands.integrations.lightning import ManyhandsStrategy

class Model(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)
    def forward(self, x):
        return self.layer(x)
    def training_step(self, x):
        return self(x).square().mean()
    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())

if __name__ == "__main__":
    L.seed_everything(0, workers=True)
    for fold in range(2):
        model = Model()
        trainer = L.Trainer(strategy=ManyhandsStrategy("local(every=16)"), accelerator="cpu", max_epochs=2)
        trainer.fit(model, torch.utils.data.DataLoader(torch.randn(50, 4), 8, shuffle=True, num_workers=1))
        saved = Model.load_from_checkpoint(trainer.checkpoint_callback.best_model_path)
        assert torch.equal(saved.layer.weight, model.layer.weight)
    print(f"workers: {trainer.world_size}")
"""
TORCHRUN = (
    "-m torch.distributed.run --nproc-per-node 2 --rdzv-backend c10d --rdzv-endpoint 127.0.0.1:0 --local-addr 127.0.0.1"
)


def test_a_script_with_lightnings_defaults_has_one_log_for_each_trainer(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    command = [sys.executable, *TORCHRUN.split(), "train.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "workers: 2" in done.stdout
    assert sorted(path.name for path in tmp_path.glob("lightning_logs/*")) == ["version_0", "version_1"]
    assert len(list(tmp_path.rglob("*.ckpt"))) == 2


def standalone_script(worker, name, **options):
    """Run a script with the imports of ``pytorch_lightning`` and ``lightning_fabric``."""
    text = Path(__file__).with_name("lightning_scripts.py").read_text()
    text = text.replace("from lightning.pytorch", "from pytorch_lightning").replace(
        "from lightning import Fabric,", "from lightning_fabric import Fabric\nfrom pytorch_lightning import"
    )
    with warnings.catch_warnings(action="ignore"), patch.dict(os.environ):
        namespace = {"__name__": "standalone"}
        exec(text, namespace)
        assert namespace["Trainer"].__module__.startswith("pytorch_lightning.")
        return namespace[name](worker, **options)


def test_pytorch_lightning_trains_as_lightning_does():
    assert_all_equal(on_workers(standalone_script, name="fit", **BY_VALUE), alone("fit", **BY_VALUE))


def test_lightning_fabric_trains_as_lightning_does(folder, other_folder):
    results = on_workers(standalone_script, name="fabric_loop", folder=folder)
    assert_all_equal(results, alone("fabric_loop", folder=other_folder))
