"""Record what training has ``seen`` in the columns of a table, and compare new rows with that."""

import math
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from manyhands.tasks.data.user_files import dates
from manyhands.tasks.data.user_files.columns import InputEntry
from manyhands.tasks.data.user_files.differences import (
    Differences,
    assume_magnitudes,
    measure_magnitudes,
    merge_magnitudes,
)
from manyhands.tasks.data.user_files.fingerprints import TESTED, TRAINED
from manyhands.tasks.data.user_files.known import get_fingerprints
from manyhands.tasks.data.user_files.options import format_names
from manyhands.tasks.data.user_files.raw_table import Cells, list_categories, list_words
from manyhands.tasks.data.user_files.table_encoder import ParsedRows, TableEncoder, list_fields

#: A number is far out if it lies beyond the range of training by this share of that range.
FAR_OUT_MARGIN = 0.25
#: The days by which a date also has to lie before that range, or after it. New data is usually later.
_EARLIER_DAYS, _LATER_DAYS = 366, 5 * 366
#: The range that is assumed, in standard deviations, for an encoding that has not stored one.
_ASSUMED_RANGE = 8
#: Below this share zeros are rare in a column, and above it its values seldom repeat.
_RARE_SHARE = 0.25
#: For measuring magnitudes: the number of rows, of their consecutive parts, and of ways to partition them.
_MEASURED_ROWS, _PARTS, _PARTITIONS = 2**14, 24, 16

#: A problem, the cells that have it, and their share in training.
_Finding = tuple[str, NDArray[np.bool_], float]


def observe(encoder: TableEncoder, columns: Mapping[str, Cells], rows: NDArray[np.intp]) -> dict[str, dict[str, Any]]:
    """Return what the model has ``seen`` once it has also been trained on these rows."""
    seen, some = {}, rows[:: math.ceil(len(rows) / _MEASURED_ROWS)]
    partitions = _list_partitions(encoder, columns, some)
    for entry in encoder.inputs:
        cells, earlier = columns[entry["name"]], encoder.description.get("seen", {}).get(entry["name"], {})
        facts: dict[str, Any] = {kind: float(mask[rows].mean()) for kind, mask in _mark_cells(entry, cells).items()}
        if "mean" in entry and facts["missing"] < 1:
            values = np.asarray(cells).take(rows)
            facts |= {"min": float(np.nanmin(values)), "max": float(np.nanmax(values))}
            facts |= {
                "zeros": float((values == 0).mean()),
                "distinct": len(np.unique(np.asarray(cells)[some])) / len(some),
            }
            if "part" not in entry and (found := measure_magnitudes(np.asarray(cells)[some], partitions)):
                facts["magnitudes"] = found
        merges: dict[str, Any] = {"min": min, "magnitudes": merge_magnitudes, "unseen": lambda x, _: x}
        seen[entry["name"]] = facts | {k: merges.get(k, max)(x, facts.get(k, x)) for k, x in earlier.items()}
    return seen


def _list_partitions(encoder: TableEncoder, columns: Mapping[str, Cells], rows: NDArray[np.intp]) -> list[Any]:
    """Divide rows in the ways in which new data may come: by their order, their time and their categories."""
    partitions = [consecutive := np.arange(len(rows)) * _PARTS // len(rows)]
    for entry in sorted(encoder.inputs, key=lambda entry: "part" not in entry):
        if len(partitions) < _PARTITIONS and ("categories" in entry or "part" in entry):
            cells = columns[entry["name"]]
            values = (cells if isinstance(cells, np.ndarray) else cells.words.codes)[rows]
            is_trend = "mean" in entry
            partitions.append(
                consecutive[values.argsort().argsort()] if is_trend else np.unique(values, return_inverse=True)[1]
            )
    return partitions


def compare(
    encoder: TableEncoder, parsed: ParsedRows, differences: Differences, used: NDArray[np.intp] | None = None
) -> None:
    """Add how the readable rows differ from those of training; of these only the ``used`` ones, if they are given."""
    rows = np.arange(len(parsed.table.lines)) if used is None else used
    rows = rows[np.isin(rows, list(parsed.errors), invert=True)]
    if differences.are_familiar is not False:
        fields = list_fields(encoder.inputs, parsed.columns, rows)
        is_known = get_fingerprints(encoder.description).find(fields, TRAINED, TESTED)
        differences.are_familiar = bool(is_known.all())
    for entry in encoder.inputs:
        cells, seen = parsed.columns[entry["name"]], encoder.description.get("seen", {}).get(entry["name"], {})
        marks, column = _mark_cells(entry, cells), str(entry.get("column", entry["name"]))
        found: list[_Finding] = []
        if entry.get("part", dates.TIME_PART) == dates.TIME_PART:
            usual = seen.get("missing", 0.0 if entry.get("marks_missing") is False else 0.5)
            found.append(("are missing", marks["missing"], usual))
        if "categories" in entry:
            problem = f"count as missing, since the model knows only {format_names(entry['categories'], 6)}"
            found.append((problem, marks["unseen"], seen.get("unseen", 0.0)))
        elif "limits" in entry:
            found += _check_times(np.asarray(cells), *entry["limits"])
            differences.add_times(f"column {column}", np.asarray(cells)[rows] * dates.DAY_S)
        elif "mean" in entry:
            found.append(_check_range(values := np.asarray(cells), entry, seen))
            if seen.get("zeros", float(seen.get("min", 0) <= 0)) < _RARE_SHARE:
                found.append(("are zero, which training has seldom seen", values == 0, 0.5))
            if seen.get("distinct", 0) > _RARE_SHARE:
                differences.add_varying(f"column {column}", values[rows])
            assumed = assume_magnitudes(entry["mean"], entry["std"], seen.get("min", 0))
            differences.add_numbers(f"column {column}", values[rows], seen.get("magnitudes", assumed))
        for problem, mask, usual in found:
            hits = rows[mask[rows]]
            example = parsed.table.locate(column, hits[0]).removesuffix(f" in column {column}") if len(hits) else ""
            differences.add(f"column {entry['name']}", problem, len(hits), len(rows), example, usual)


def describe_spans(differences: Differences) -> list[str]:
    """Return the range of each column of dates."""
    return [f"{subject}: {dates.format_range(*span)}" for subject, span in differences.spans.items()]


def _check_range(values: NDArray[np.float64], entry: InputEntry, seen: Mapping[str, Any]) -> _Finding:
    mean, reach = entry["mean"], _ASSUMED_RANGE * entry["std"]
    low, high = seen.get("min", mean - reach), seen.get("max", mean + reach)
    margin = FAR_OUT_MARGIN * (high - low)
    is_far = (values < (low - margin if low < 0 else max(low - margin, 0))) | (values > high + margin)
    usual_range = f"the range of training, {low:.6g} to {high:.6g}" if "min" in seen else "the usual range"
    return f"lie far outside {usual_range}", is_far, 0.0


def _check_times(days: NDArray[np.float64], low: float, high: float) -> Iterator[_Finding]:
    margin = FAR_OUT_MARGIN * (high - low)
    is_far = (days < low - max(margin, _EARLIER_DAYS)) | (days > high + max(margin, _LATER_DAYS))
    span = dates.format_range(low * dates.DAY_S, high * dates.DAY_S)
    yield f"lie far outside the times of training, {span}", is_far, 0.0
    if high - low > _EARLIER_DAYS:
        yield "are 1970-01-01, which programs write for a lost date", (np.floor(days) == 0) & ~is_far, 0.1


def _mark_cells(entry: InputEntry, cells: Cells) -> dict[str, NDArray[np.bool_]]:
    """Return which cells are ``missing``, and which have a category that is ``unseen`` or was too rare."""
    if "mean" in entry:
        return {"missing": np.isnan(np.asarray(cells))}
    if "categories" not in entry:
        return {"missing": ~list_words(cells).look_up(bool, bool)}
    categories, known = list_categories(cells, keep_case=entry["keep_case"]), {"", *entry["categories"]}
    return {"missing": ~categories.look_up(bool, bool), "unseen": ~categories.look_up(known.__contains__, bool)}
