"""The recommended setting of each compressor on three tasks, and the study that runs them.

`benchmarks/workers/compressed_accuracy.py` measures them, the study `compression` runs them, docs/results.md has the
results. The recommended setting is the strongest compression that ends near dense exchange after equal samples, with a
suitable optimizer:

- A threshold is in units of the gradient, so that it depends on the task.
- Momentum multiplies what is sent late by 1/(1 − momentum). So schemes with feedback use plain SGD with a larger rate,
  which is as good on the images; `dgc` has momentum inside.
- Adam divides by the root of the mean square, which random compression makes larger: its steps shrink to 1/√(1 + ω),
  where ω is the variance that the scheme adds. So it needs the largest rate that dense exchange tolerates, or more.
- Feedback and Adam do not go together here: values that arrive in spikes, or with the size of their neighbors, give
  Adam wrong sizes. These schemes use SGD, and are compared with dense exchange with SGD.
- Votes have no size, so that their learning rate is the size of a step; momentum then averages votes, as Adam does.
- `sparse_loco` is meant for `diloco`. Here it takes the optimizers of `top_k` untuned, and its error does not decay.

Each scheme is compared with the dense run of the same kind of optimizer, at the rate that is good for dense exchange.

These settings were tried and are worse (seed 1). Seeds alone make a difference of up to 0.4 points of accuracy.

- Feedback and momentum 0.9: `random_k(ratio=0.05)` and `strom(threshold=0.05)` diverge on the cnn; on the perceptron
  `strom` ends at 93.4 % instead of 96.2 %.
- Feedback and AdamW on the gpt, where dense exchange ends at 2.348: the best of several rates were 2.472 with
  `one_bit`, 2.419 with `top_k(ratio=0.1)` and 2.433 with `powersgd`.
- Too much noise for AdamW on the gpt: `random_k(ratio=0.1, feedback=False)` 2.471, `qsgd(levels=3)` 2.424.
- `random_k` with feedback on the gpt: 2.517 with SGD at best, against 2.467 dense.
- `sign_sgd` on the gpt: 2.478 under AdamW; rates below 0.001 and above 0.0015 are worse. On the cnn votes without
  momentum lose 4 points.
- `strom_adaptive` on the cnn with its default ``most``: 97.5 %, as early gradients raise the threshold too far for
  later ones. Sending more by a lower threshold (``least=0.005``) is no better.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from manyhands.research.studies.grid import FactorGrid, Study, Value

#: The name of each task's grids, by its key in `SETTINGS`.
GRID_NAMES = {"cnn": "image", "gpt": "text"}
#: Steps between evaluations.
EVAL_INTERVAL_STEPS = {"cnn": 100, "gpt": 50}
QUICK_EVAL_INTERVAL_STEPS = 20
DEFAULT_WORKERS = 2


@dataclass(frozen=True)
class CompressorSetting:
    """A recommended compressor with its optimizer."""

    compress: str
    optimizer: str
    against: str = ""  # the optimizer of the dense run to compare with, if another
    fewer: float | None = None  # required factor by which traffic shrinks

    @property
    def base(self) -> str:
        """The optimizer of the uncompressed baseline run with which this setting is compared."""
        return self.against or self.optimizer


@dataclass(frozen=True)
class CompressionTaskSettings:
    """One training task with its uncompressed baselines and the recommended setting of every compressor."""

    task: Mapping[str, Value]
    dense: tuple[CompressorSetting, ...]
    schemes: tuple[CompressorSetting, ...]
    by_loss: bool = False  # judged by the test loss, else by accuracy

    @property
    def settings(self) -> tuple[CompressorSetting, ...]:
        """All compressor settings of the task, with the uncompressed baselines first."""
        return (*self.dense, *self.schemes)


def _make_settings(optimizer: str, against: str, *texts: str) -> tuple[CompressorSetting, ...]:
    return tuple(CompressorSetting(text, optimizer, against) for text in texts)


_CNN_SGD, _PLAIN_SGD, _HIGH_LR_SGD = "sgd(lr=0.05, momentum=0.9)", "sgd(lr=0.3)", "sgd(lr=0.5)"
_PERCEPTRON_SGD = "sgd(lr=0.1, momentum=0.9)"
_GPT_ADAMW, _GPT_SGD = "adamw(lr=0.0045)", "sgd(lr=0.1, momentum=0.9)"

#: Settings by task; the first dense run of a task is the best.
SETTINGS: Mapping[str, CompressionTaskSettings] = {
    "cnn": CompressionTaskSettings(
        {"model": "cnn", "data": "mnist", "batch_size": 100, "epochs": 1},
        (CompressorSetting("none", _CNN_SGD),),
        (
            CompressorSetting("strom(threshold=0.1)", _HIGH_LR_SGD, _CNN_SGD, fewer=50),
            *_make_settings(
                _HIGH_LR_SGD,
                _CNN_SGD,
                *("strom_adaptive(threshold=0.1, most=0.1)", "two_bit(threshold=0.1)", "one_bit"),
                "entropy(of='strom(threshold=0.1)')",
            ),
            *_make_settings(_PLAIN_SGD, _CNN_SGD, "random_k(ratio=0.05)", "sign_sgd(feedback=True)"),
            *_make_settings(_CNN_SGD, _CNN_SGD, "top_k", "terngrad", "qsgd(coding='elias')", "powersgd(rank=1)"),
            *_make_settings(_CNN_SGD, _CNN_SGD, "int8", "float16", "bfloat16", "flexpoint"),
            CompressorSetting("sparse_loco(decay=1.0)", _CNN_SGD, _CNN_SGD),
            CompressorSetting("dgc(ratio=0.01)", "sgd(lr=0.05)", _CNN_SGD),
        ),
    ),
    "perceptron": CompressionTaskSettings(
        {"model": "perceptron(hidden=(1000, 200))", "data": "mnist", "batch_size": 100, "epochs": 1},
        (CompressorSetting("none", _PERCEPTRON_SGD),),
        (
            CompressorSetting("strom(threshold=0.02)", _HIGH_LR_SGD, _PERCEPTRON_SGD, fewer=300),
            *_make_settings(
                _HIGH_LR_SGD,
                _PERCEPTRON_SGD,
                *("strom_adaptive(threshold=0.02)", "two_bit(threshold=0.02)", "one_bit"),
                *("entropy(of='strom(threshold=0.02)')", "random_k(ratio=0.05)", "sign_sgd(feedback=True)"),
            ),
            *_make_settings(_PERCEPTRON_SGD, _PERCEPTRON_SGD, "top_k", "terngrad", "qsgd(coding='elias')", "powersgd"),
            *_make_settings(_PERCEPTRON_SGD, _PERCEPTRON_SGD, "int8", "float16", "bfloat16", "flexpoint"),
            CompressorSetting("sparse_loco(decay=1.0)", _PERCEPTRON_SGD, _PERCEPTRON_SGD),
            CompressorSetting("dgc(ratio=0.001)", "sgd(lr=0.1)", _PERCEPTRON_SGD),
        ),
    ),
    "gpt": CompressionTaskSettings(
        {"model": "gpt(layers=2, width=64)", "data": "tinyshakespeare", "batch_size": 16, "steps": 300},
        (CompressorSetting("none", _GPT_ADAMW), CompressorSetting("none", _GPT_SGD)),
        (
            *_make_settings(
                _GPT_ADAMW, _GPT_ADAMW, "terngrad", "qsgd(coding='elias')", "int8", "float16", "bfloat16", "flexpoint"
            ),
            CompressorSetting("random_k(ratio=0.25, feedback=False)", "adamw(lr=0.0075)", _GPT_ADAMW),
            CompressorSetting("sign_sgd", "sgd(lr=0.0015, momentum=0.9)", _GPT_ADAMW),
            *_make_settings(
                _HIGH_LR_SGD,
                _GPT_SGD,
                *("strom(threshold=0.01)", "strom_adaptive(threshold=0.01)", "two_bit(threshold=0.01)", "one_bit"),
                "entropy(of='strom(threshold=0.01)')",
            ),
            CompressorSetting("top_k", "sgd(lr=0.2, momentum=0.5)", _GPT_SGD),
            CompressorSetting("sparse_loco(decay=1.0)", "sgd(lr=0.2, momentum=0.5)", _GPT_SGD),
            CompressorSetting("powersgd", _GPT_SGD, _GPT_SGD),
            CompressorSetting("dgc(ratio=0.01)", "sgd(lr=0.1)", _GPT_SGD),
        ),
        by_loss=True,
    ),
}


def get_recommended_settings(name: str) -> list[tuple[str, CompressorSetting]]:
    """Return (task, setting) pairs for one compressor; for ``none``, the best uncompressed setting of each task."""
    by_task = ((task, (*of.schemes, of.dense[0])) for task, of in SETTINGS.items())
    return [(task, next(s for s in of if s.compress.partition("(")[0] == name)) for task, of in by_task]


# -- design ------------------------------------------------------------------------------------------------------------
# The runs of the compression study: each compressor at its recommended setting, once, beside dense exchange.
#
#     image    the convolutional network on MNIST, one epoch
#     text     (full form) the character transformer on Tiny Shakespeare
#
# All runs of a task start with the same parameters and see the same batches. They use shared memory, where nothing is
# sent; the time on a link is computed afterwards (`report`).


def build_compression_study(most: int | None = None, *, quick: bool = False) -> Study:
    """Accuracy against bytes, and against time on a slow link, for every compressor with 2 workers.

    ``most`` is the number of workers. ``quick``: only 10,000 of the images.
    """
    intervals = {"cnn": QUICK_EVAL_INTERVAL_STEPS} if quick else EVAL_INTERVAL_STEPS
    grids = [
        grid
        for name, interval in intervals.items()
        for grid in _build_grids(name, SETTINGS[name], most or DEFAULT_WORKERS, interval)
    ]
    return Study(
        "compression",
        task={**SETTINGS["cnn"].task, **({"data": "mnist(limit=10000)"} if quick else {}), "seed": 1},
        plan={"threads": 1, "strategy": "synchronous"},
        grids=tuple(grids),
        repeats=1,
        evaluate="epoch",
        analysis="compression",
        keep="rows",
    )


def _build_grids(name: str, settings: CompressionTaskSettings, workers: int, every: int) -> list[FactorGrid]:
    """Build one grid of runs per optimizer of a task, covering the compressors that use that optimizer."""
    task_factors: dict[str, tuple[Value, ...]] = {}
    if name != "cnn":
        task_factors = {f"task.{key}": (value,) for key, value in settings.task.items()}
    grids = []
    for optimizer in dict.fromkeys(setting.optimizer for setting in settings.settings):
        texts = tuple(s.compress for s in settings.settings if s.optimizer == optimizer)
        factors = {**task_factors, "task.optimizer": (optimizer,), "plan.compress": texts, "plan.workers": (workers,)}
        grids.append(FactorGrid(factors, GRID_NAMES[name], evaluate=every))
    return grids
