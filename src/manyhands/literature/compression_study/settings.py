"""The recommended setting of each compressor on three tasks.

`benchmarks/compressed_accuracy.py` measures them, the study `compression` runs them, docs/results.md has the results.
The recommended setting is the strongest compression that ends near dense exchange after equal samples, with a suitable
optimizer:

- A threshold is in units of the gradient, so that it depends on the task.
- Momentum multiplies what is sent late by 1/(1 − momentum). So schemes with feedback use plain SGD with a larger rate,
  which is as good on the images; `dgc` has momentum inside.
- Adam divides by the root of the mean square, which random compression makes larger: its steps shrink to 1/√(1 + ω),
  where ω is the variance that the scheme adds. So it needs the largest rate that dense exchange tolerates, or more.
- Feedback and Adam do not go together here: values that arrive in spikes, or with the size of their neighbors, give
  Adam wrong sizes. These schemes use SGD, and are compared with dense exchange with SGD.
- Votes have no size, so that their learning rate is the size of a step; momentum then averages votes, as Adam does.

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

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from manyhands.studies.grid import Value


@dataclass(frozen=True)
class Setting:
    """A recommended compressor with its optimizer."""

    compress: str
    optimizer: str
    against: str = ""  # the optimizer of the dense run to compare with, if another
    fewer: float | None = None  # required factor by which traffic shrinks

    @property
    def base(self) -> str:
        """The optimizer of the dense run that it is compared with."""
        return self.against or self.optimizer


@dataclass(frozen=True)
class Settings:
    """One task with its dense runs and the setting of every scheme."""

    task: Mapping[str, Value]
    dense: tuple[Setting, ...]
    schemes: tuple[Setting, ...]
    by_loss: bool = False  # judged by the test loss, else by accuracy

    @property
    def settings(self) -> tuple[Setting, ...]:
        """All settings, dense ones first."""
        return (*self.dense, *self.schemes)


def _settings(optimizer: str, against: str, *texts: str) -> tuple[Setting, ...]:
    return tuple(Setting(text, optimizer, against) for text in texts)


_IMAGES, _PLAIN, _FAST = "sgd(lr=0.05, momentum=0.9)", "sgd(lr=0.3)", "sgd(lr=0.5)"
_WIDE = "sgd(lr=0.1, momentum=0.9)"
_TEXT, _TEXT_SGD = "adamw(lr=0.0045)", "sgd(lr=0.1, momentum=0.9)"

#: Settings by task; the first dense run of a task is the best.
SETTINGS: Mapping[str, Settings] = {
    "cnn": Settings(
        {"model": "cnn", "data": "mnist", "batch_size": 100, "epochs": 1},
        (Setting("none", _IMAGES),),
        (
            Setting("strom(threshold=0.1)", _FAST, _IMAGES, fewer=50),
            *_settings(
                _FAST,
                _IMAGES,
                *("strom_adaptive(threshold=0.1, most=0.1)", "two_bit(threshold=0.1)", "one_bit"),
                "entropy(of='strom(threshold=0.1)')",
            ),
            *_settings(_PLAIN, _IMAGES, "random_k(ratio=0.05)", "sign_sgd(feedback=True)"),
            *_settings(_IMAGES, _IMAGES, "top_k", "terngrad", "qsgd(coding='elias')", "powersgd(rank=1)"),
            *_settings(_IMAGES, _IMAGES, "int8", "float16", "bfloat16", "flexpoint"),
            Setting("dgc(ratio=0.01)", "sgd(lr=0.05)", _IMAGES),
        ),
    ),
    "perceptron": Settings(
        {"model": "perceptron(hidden=(1000, 200))", "data": "mnist", "batch_size": 100, "epochs": 1},
        (Setting("none", _WIDE),),
        (
            Setting("strom(threshold=0.02)", _FAST, _WIDE, fewer=300),
            *_settings(
                _FAST,
                _WIDE,
                *("strom_adaptive(threshold=0.02)", "two_bit(threshold=0.02)", "one_bit"),
                *("entropy(of='strom(threshold=0.02)')", "random_k(ratio=0.05)", "sign_sgd(feedback=True)"),
            ),
            *_settings(_WIDE, _WIDE, "top_k", "terngrad", "qsgd(coding='elias')", "powersgd"),
            *_settings(_WIDE, _WIDE, "int8", "float16", "bfloat16", "flexpoint"),
            Setting("dgc(ratio=0.001)", "sgd(lr=0.1)", _WIDE),
        ),
    ),
    "gpt": Settings(
        {"model": "gpt(layers=2, width=64)", "data": "tinyshakespeare", "batch_size": 16, "steps": 300},
        (Setting("none", _TEXT), Setting("none", _TEXT_SGD)),
        (
            *_settings(_TEXT, _TEXT, "terngrad", "qsgd(coding='elias')", "int8", "float16", "bfloat16", "flexpoint"),
            Setting("random_k(ratio=0.25, feedback=False)", "adamw(lr=0.0075)", _TEXT),
            Setting("sign_sgd", "sgd(lr=0.0015, momentum=0.9)", _TEXT),
            *_settings(
                _FAST,
                _TEXT_SGD,
                *("strom(threshold=0.01)", "strom_adaptive(threshold=0.01)", "two_bit(threshold=0.01)", "one_bit"),
                "entropy(of='strom(threshold=0.01)')",
            ),
            Setting("top_k", "sgd(lr=0.2, momentum=0.5)", _TEXT_SGD),
            Setting("powersgd", _TEXT_SGD, _TEXT_SGD),
            Setting("dgc(ratio=0.01)", "sgd(lr=0.1)", _TEXT_SGD),
        ),
        by_loss=True,
    ),
}


def recommended(name: str) -> list[tuple[str, Setting]]:
    """Return (task, setting) pairs for one compressor; for ``none``, the best uncompressed setting of each task."""
    by_task = ((task, (*of.schemes, of.dense[0])) for task, of in SETTINGS.items())
    return [(task, next(s for s in of if s.compress.partition("(")[0] == name)) for task, of in by_task]
