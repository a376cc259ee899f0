"""Write the tables and the picture of docs/results.md from the results that are stored in benchmarks/results.

    python docs/results.py

``python -m benchmarks --store`` and the validations' ``--write`` call it. A table stands between two comments, the
first of which has its name in `TABLES`.
"""

from __future__ import annotations

import json
import math
import re
import statistics
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from manyhands._internal.reports import svg

HERE = Path(__file__).resolve().parent
PAGE, PICTURE, RESULTS = HERE / "results.md", HERE / "results.svg", HERE.parent / "benchmarks" / "results"
MEAN, SPEEDUP, MEMORY = "geometric mean", "plain / ours", "memory, ours / plain"
#: In the title of a program on which the engine is not tuned.
HELD_OUT = "†"

GAIN_COLUMNS = "2 at 100 Mbit/s", *(f"{hosts} at {rate}" for hosts in (2, 16) for rate in ("1 Gbit/s", "10 Gbit/s"))

Figures = Mapping[str, Any]
Format = Callable[[float], str]


def load(name: str) -> dict[str, Any]:
    """Return a stored result."""
    return json.loads((RESULTS / f"{name}.json").read_text(encoding="utf-8"))


def describe_origin(result: Mapping[str, Any]) -> str:
    """Return where a stored result comes from."""
    return f"at commit {result['commit']}, on {result['cores']} cores: {result['processor']}"


def get_median(value: Any) -> float:
    """Return a figure without its spread."""
    return value[0] if isinstance(value, list) else value


# -- cells -------------------------------------------------------------------------------------------------------------


def format_time(seconds: float) -> str:
    """Format a time with three digits."""
    factor, unit = (1, "s") if seconds >= 0.9995 else (1e3, "ms") if seconds >= 0.9995e-3 else (1e6, "µs")
    return f"{seconds * factor:.3g} {unit}"


def format_ratio(ratio: float) -> str:
    """Format a factor."""
    return f"{ratio:.2f}×" if ratio < 9.995 else f"{ratio:.1f}×" if ratio < 99.95 else f"{ratio:,.0f}×"


def format_bytes(size_B: float) -> str:
    """Format a size."""
    return f"{size_B / 1e9:.2f} GB" if size_B >= 1e9 else f"{size_B / 1e6:.0f} MB"


def format_share(share: float) -> str:
    """Format a fraction as a percentage."""
    return f"{100 * share:.0f} %"


def with_unit(unit: str) -> Format:
    """Return a format for numbers that are stored in ``unit``."""
    return lambda value: f"{float(f'{value:.3g}'):,g} {unit}".rstrip()


def format_cell(value: Any, form: Format) -> str:
    """Format one figure, with its spread in brackets if it has one."""
    if value is None or isinstance(value, str):
        return value or ""
    if not isinstance(value, list):
        return form(value)
    median, low, high = map(form, value)
    unit = re.sub(r"^[-\d.,]+", "", median)
    unit = unit if low.endswith(unit) and high.endswith(unit) else ""
    return median if low == high else f"{median} ({low.removesuffix(unit)} to {high.removesuffix(unit)})"


def format_table(header: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Format a Markdown table."""
    first, *others = (f"| {' | '.join(cells)} |" for cells in (header, *rows))
    return "\n".join([first, "|---" * len(header) + "|", *others])


# -- tables of one benchmark -------------------------------------------------------------------------------------------


def make_table(name: str, subject: str, columns: Mapping[str, tuple[Any, Format]], *, is_sorted: bool = True) -> str:
    """Format a row for each case, by falling speed-up. A column shows a stored quantity, or a function of a row."""
    result = load(name)

    def read(figures: Figures, quantity: Any) -> Any:
        return quantity(figures) if callable(quantity) else figures.get(quantity)

    cases = {title: figures for title, figures in result["figures"].items() if MEAN not in title}
    if is_sorted:
        cases = dict(sorted(cases.items(), key=lambda case: -get_median(read(case[1], columns["speed-up"][0]))))
    rows = [[title, *(format_cell(read(x, key), form) for key, form in columns.values())] for title, x in cases.items()]
    for title, mean in ((title, x) for title, x in result["figures"].items() if MEAN in title):
        cells = (format_cell(mean.get(key), form) for key, form in columns.values())
        rows.append([f"**{title}**", *(cell and f"**{cell}**" for cell in cells)])
    return f"{format_table([subject, *columns], rows)}\n\n`{result['command']}` {describe_origin(result)}."


def compare(plain: str) -> dict[str, tuple[Any, Format]]:
    """Return the columns of the rival's time and the speed-up."""
    return {plain: ("plain", format_time), "speed-up": (SPEEDUP, format_ratio)}


def describe_held_out() -> str:
    """Return the mean gains of the programs with and without `HELD_OUT`."""
    gains = {title: figures[SPEEDUP] for title, figures in load("programs")["figures"].items() if title != MEAN}
    tuned, held = ([x for title, x in gains.items() if (HELD_OUT in title) == is_held] for is_held in (False, True))
    tuned_mean, held_mean = (format_ratio(statistics.geometric_mean(part)) for part in (tuned, held))
    return (
        f"The engine is tuned on the {len(tuned)} programs without a {HELD_OUT}, which gain {tuned_mean}. The "
        f"{len(held)} with one gain {held_mean}, which is closer to what a program that you bring may gain."
    )


def describe_compressors() -> str:
    """Name the compressors that end clearly behind dense exchange on each task."""
    behind: dict[str, list[str]] = {}
    dense_losses = []
    for title, figures in load("compressed_accuracy")["figures"].items():
        task, compressor = re.split(r", |\(", title)[:2]
        names = behind.setdefault(task, [])
        if figures.get("behind dense", math.inf) > (0.01 if task == "gpt" else 0.005):  # a diverged run has no figures
            names.append(f"`{compressor}`")
        if (task, compressor) == ("gpt", "none"):
            dense_losses.append(figures["score"])
    adamw_loss, sgd_loss = dense_losses
    lists = "; ".join(f"on the `{task}`, {', '.join(names) or 'none'}" for task, names in behind.items())
    return (
        "These compressors end more than half a point of accuracy, or 1 % of the `gpt`'s loss, behind dense exchange: "
        f"{lists}. Those whose error feedback needs SGD on the `gpt` are compared with dense SGD, which itself ends "
        f"{format_share(sgd_loss / adamw_loss - 1)} behind AdamW."
    )


# -- tables of single claims -------------------------------------------------------------------------------------------


def format_claims(rows: Sequence[tuple[str, str, Mapping[str, Any]]]) -> str:
    """Format a table of claims, each with its figure and the stored result that has it."""
    commands = dict.fromkeys(f"`{x['command'].removeprefix('python -m ').removesuffix(' --write')}`" for *_, x in rows)
    origins = "; and ".join(dict.fromkeys(describe_origin(result) for *_, result in rows))
    table = format_table(["claim", "result"], [row[:2] for row in rows])
    return f"{table}\n\n`python -m` with {', '.join(commands)}, {origins}."


def make_claims(*claims: tuple[str, str, str, str, Format]) -> str:
    """Format claims, each given with its result's name, patterns for its row and its quantity, and a format."""
    rows = []
    for claim, name, row, quantity, form in claims:
        result = load(name)
        cases = (figures for title, figures in result["figures"].items() if re.search(row, title))
        found = [value for figures in cases for key, value in figures.items() if re.search(quantity, key)]
        if not found:
            raise SystemExit(f"{name}.json has no figure for the claim {claim!r}.")
        rows.append((claim, format_cell(found[0], form), result))
    return format_claims(rows)


def make_validations(*names: str) -> str:
    """Format all claims of those of these validations that have a stored result."""
    results = [load(f"validation_{name}") for name in names if (RESULTS / f"validation_{name}.json").exists()]
    return format_claims([(claim, x["result"], result) for result in results for claim, x in result["figures"].items()])


# -- the tables --------------------------------------------------------------------------------------------------------

RATIO, TIME, PLAIN = format_ratio, format_time, with_unit("")
REPLAYS = {"steps replayed": ("replayed", format_share), "peak memory, ours / plain": (MEMORY, RATIO)}
OPERATORS = (
    ("GRU, 2 layers of 128, 64 steps, batch 8", "recurrent", "one core, GRU.*batch 8", "torch / ours", RATIO),
    ("LSTM of the same size", "recurrent", "one core, LSTM.*batch 8", "torch / ours", RATIO),
    ("LSTM of 4 layers as a wavefront on 2 cores", "recurrent", "two cores, LSTM.*batch 8", "torch / wave", RATIO),
    ("`int8` forward, 2048→2048, batch 1", "linear", "8 bits.*batch 1$", "^torch / ours", RATIO),
    ("the same, batch 64", "linear", "8 bits.*batch 64", "^torch / ours", RATIO),
    ("the same against PyTorch's own `int8`", "linear", "8 bits.*batch 64", "int8 / ours", RATIO),
    ("the convolutions of five image networks", "convolution", "All five", MEAN, RATIO),
    ("3×3, 128 channels, `winograd4`", "convolution", "^128→128", "/ winograd4", RATIO),
    ("15×15, `fft`", "convolution", "15×15", "/ fft", RATIO),
    ("`rbm` of 500 units, sample by sample over batched", "boltzmann", "rbm.* 500 hidden", "sample / batched", RATIO),
    ("the same for `backpropagation`", "boltzmann", "backprop.* 500 hidden", "sample / batched", RATIO),
    ("inference within 5 ms after `meet_deadline`", "deadline", "", "ours", with_unit("samples/s")),
    ("the same in PyTorch, in float32", "deadline", "", "torch", with_unit("samples/s")),
)
WORKERS = (
    ("all-reduce of a million floats between 2 workers", "collectives", "1,000,000", "^shared$", TIME),
    ("the same over gloo", "collectives", "1,000,000", "^gloo$", TIME),
    ("the same over MPI", "collectives", "1,000,000", "^mpi$", TIME),
    ("`hogwild`: 2 workers against 1", "hogwild", "each sample", "one worker / lock-free", RATIO),
    ("`asynchronous`, updates of 1 MB: shared memory against gloo", "relaxed", "1 MB", "gloo / shared", RATIO),
    ("with random delays: `ssp` against lock-step", "relaxed", "slowed down", "lock-step / ssp", RATIO),
    ("a step with one of two cores half taken, over the ideal: `--shares auto`", "shares", "", "^auto / ideal", RATIO),
    ("the same with equal shares", "shares", "", "^equal / ideal", RATIO),
    ("a transformer block on `tensor=2` against PyTorch's DTensor", "tensor", "^block", "DTensor.* / ours", RATIO),
    ("a step of `pipeline=2` with 4 micro-batches", "pipeline", "^large.*m = 4", "^ours, one_f_one_b$", TIME),
    ("one worker with the whole batch at once", "pipeline", "^large.*m = 4", "^one worker, full batch$", TIME),
    ("`pipeline=2` against PyTorch's, 4 micro-batches", "pipeline", "^large.*m = 4", "torch, one_f_one_b /", RATIO),
    ("`ampnet`: 4 keys against 1", "ampnet", "", "keys = 4 / keys = 1", RATIO),
    ("peak memory of a worker over one worker's, `tensor=2`", "memory", "^tensor=2$", "^of one", RATIO),
    ("copies of parameters and optimizer state that 4 workers hold", "memory", "^4 workers", "copies", PLAIN),
    ("AlexNet on 8 workers, sent in a step: data parallelism", "hybrid", "^AlexNet", "^data par", format_bytes),
    ("the same with `one_weird_trick`", "hybrid", "^AlexNet", "scheme a", format_bytes),
)
COMPRESSION = (
    *(
        (f"encoding and decoding a million floats, `{name}`", "compression", f"^{pattern}", "seconds", TIME)
        for name, pattern in (("top_k", "top_k"), ("int8", "int8"), ("qsgd", "qsgd$"), ("entropy", "entropy.*int8"))
    ),
)

TABLES: dict[str, Callable[[], str]] = {
    "programs": partial(make_table, "programs", "program", {"speed-up": (SPEEDUP, RATIO)} | REPLAYS),
    "held out": describe_held_out,
    "compressors": describe_compressors,
    "applications": partial(
        make_table,
        "applications",
        "library, training",
        compare("PyTorch") | REPLAYS,
    ),
    "searches": partial(
        make_table,
        "searches",
        "program",
        {"the grid": ("grid", TIME), "its good points": ("good points", with_unit("")), "Optuna": ("optuna", TIME)}
        | {"`manyhands sweep`": ("ours", TIME), "speed-up": ("grid / ours", RATIO)}
        | {"against Optuna": ("optuna / ours", RATIO)},
    ),
    "ddp steps": partial(
        make_table,
        "ddp_steps",
        "model",
        {
            "one host": ("one host", TIME),
            "torchrun on two": ("torchrun", TIME),
            "`manyhands run` on two": ("ours", TIME),
        }
        | {"speed-up": ("one host / ours", RATIO), "against torchrun": ("torchrun / ours", RATIO)},
    ),
    "host gains": partial(
        make_table,
        "host_gains",
        "model",
        {"step of one host": ("step", TIME), "gradients": ("gradients", lambda size_B: f"{size_B / 1e6:.2g} MB")}
        | {name: (name, RATIO) for name in GAIN_COLUMNS},
        is_sorted=False,
    ),
    "small steps": partial(make_table, "small_steps", "work", compare("PyTorch")),
    "features": partial(
        make_table,
        "features",
        "feature",
        compare("the rival")
        | {"on the small input": (f"small, {SPEEDUP}", RATIO), "memory": (MEMORY, RATIO)}
        | {"growth": (lambda x: f"{x['growth of time']:.1f}×, {x['growth of memory']:.1f}×", str)},
        is_sorted=False,
    ),
    "operators": partial(make_claims, *OPERATORS),
    "workers": partial(make_claims, *WORKERS),
    "compression": partial(make_claims, *COMPRESSION),
    "predictions": partial(
        make_validations,
        *("trials", "search", "measured", "memory", "asynchronous", "published", "language_models", "scale", "costs"),
    ),
}


def fill_tables(page: str) -> str:
    """Return the page with current tables."""
    pattern = r"(<!-- generated: ([^>]+) -->\n).*?(<!-- end -->)"
    return re.sub(pattern, lambda m: f"{m[1]}\n{TABLES[m[2]]()}\n\n{m[3]}", page, flags=re.DOTALL)


# -- the picture -------------------------------------------------------------------------------------------------------

PICTURED = {
    "applications": "Applications, the training call",
    "programs": "Public programs, from the command to its exit (†: not tuned on)",
}
WIDTH, ROW_HEIGHT, LABEL_WIDTH, FONT_SIZE = 760, 17, 330, 11
LOSS_COLOR = svg.SERIES_COLORS[1]


def draw_gains() -> str:
    """Draw a bar for each gain, from 1 on a logarithmic axis, so that a loss points to the left."""
    groups = {
        title: sorted(((get_median(x[SPEEDUP]), case) for case, x in load(name)["figures"].items() if MEAN not in case))
        for name, title in PICTURED.items()
    }
    gains = [gain for group in groups.values() for gain, _ in group]
    lowest, highest = math.log(min(*gains, 1) / 1.2), math.log(max(gains) * 1.2)

    def place(gain: float) -> float:
        return LABEL_WIDTH + (WIDTH - LABEL_WIDTH) * (math.log(gain) - lowest) / (highest - lowest)

    with svg.use_report_style():
        figure, axes = svg.create_canvas(WIDTH, height := ROW_HEIGHT * (len(gains) + 2 * len(groups) + 2.5))
        write = partial(axes.text, fontsize=FONT_SIZE, va="center", color=svg.TEXT_COLOR)
        y = 0.0
        for title, group in groups.items():
            write(8, y := y + 1.5 * ROW_HEIGHT, title, fontweight="bold")
            y += 0.3 * ROW_HEIGHT
            ends = [y + 0.4 * ROW_HEIGHT, y + (len(group) + 0.6) * ROW_HEIGHT]
            axes.plot([place(1)] * 2, ends, color=svg.MUTED_TEXT_COLOR, linewidth=1)
            for gain, case in reversed(group):
                write(LABEL_WIDTH - 8, y := y + ROW_HEIGHT, case, ha="right")
                color, shift, side = (svg.SERIES_COLORS[0], 4, "left") if gain >= 1 else (LOSS_COLOR, -4, "right")
                axes.barh(y, place(gain) - place(1), 0.7 * ROW_HEIGHT, left=place(1), color=color)
                write(place(gain) + shift, y, format_ratio(gain), ha=side)
        for tick in (x for x in (1, 1.5, 2, 3, 4, 6) if math.log(x) < highest):
            write(place(tick), y + 1.3 * ROW_HEIGHT, f"{tick:g}×", ha="center", color=svg.MUTED_TEXT_COLOR)
        scale = (
            "PyTorch's time over ours, on a logarithmic scale. 1× is as fast as PyTorch, and 2× takes half the time."
        )
        write(WIDTH - 8, height - 0.6 * ROW_HEIGHT, scale, ha="right", color=svg.MUTED_TEXT_COLOR)
        description = "The speed-up of each program and library over plain PyTorch. The tables have the same figures."
        return svg.render_svg(figure, "gains", title="What manyhands gains and loses", description=description)


if __name__ == "__main__":
    PAGE.write_text(fill_tables(PAGE.read_text(encoding="utf-8")), encoding="utf-8")
    PICTURE.write_text(draw_gains(), encoding="utf-8")
