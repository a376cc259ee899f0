"""Present what ``manyhands operators`` measured and chose."""

from manyhands._internal.reports.document import Document, Element, Section
from manyhands._internal.reports.formatting import format_bytes, format_count, format_seconds
from manyhands._internal.reports.table import Table
from manyhands.engine.operators.tuning.deadline import DeadlineResult
from manyhands.engine.operators.tuning.selection import TunedLayer, TuningResult


def build_tuning_document(model: str, tuning: TuningResult) -> Document:
    """Report the time and workspace of each layer's algorithms, and the chosen ones' totals against torch's."""
    if not tuning.layers:
        text = f"{model} calls no layer that has a choice of algorithms; manyhands list operators names those."
        return Document([text], tuning.as_dict())
    passes = "forward and backward" if tuning.backward else "forward"
    chosen, by_torch = tuning.chosen, tuning.by_torch
    limit = "" if tuning.limit_B is None else f" of {format_bytes(tuning.limit_B)}"
    workspace = "" if tuning.limit_B is None else f", workspace={tuning.limit_B:_}"
    blocks: list[Element] = [
        Section(
            f"{model}: {passes} on {format_count(tuning.threads, 'thread')}; {tuning.versions}",
            _build_layer_table(tuning),
        ),
        "",
        f"These layers take {format_seconds(chosen.seconds)} and a workspace of "
        f"{format_bytes(chosen.workspace_B)}{limit}. Torch takes {by_torch.seconds / chosen.seconds:.2f} times as "
        f"long, and {format_bytes(by_torch.workspace_B)}.",
        *(["Stored measurements were used; --fresh measures again."] if tuning.from_cache else []),
        f"To use the choice: mh.operators.replace(model, inputs{workspace})",
    ]
    return Document(blocks, tuning.as_dict())


def build_deadline_document(model: str, result: DeadlineResult, *, has_weights: bool) -> Document:
    """Report the batch sizes tried for an inference deadline, the best one's algorithms, and whether it is met."""
    best = result.best
    head = ("", "batch", "median", "95 % within", "samples/s", "8-bit layers", "")
    rows = []
    for setting in result.tried:
        rows.append(
            (
                "*" if setting is best and not result.missing else "",
                str(setting.batch_size),
                format_seconds(setting.median_s),
                format_seconds(setting.p95_s),
                f"{setting.samples_per_s:,.0f}",
                str(sum(layer.is_approximate for layer in setting.tuning.layers)),
                "late" if setting.p95_s > result.deadline_s else "",
            )
        )
    title = (
        f"{model}: inference within {format_seconds(result.deadline_s)} on "
        f"{format_count(best.tuning.threads, 'thread')}"
    )
    blocks: list[Element] = [Section(title, [*_build_layer_table(best.tuning), "", Table(head, rows)])]
    blocks += ["", *(f"Note: {note}." for note in best.tuning.notes)]
    if best.accuracy is not None:
        blocks.append(f"The test accuracy is {best.accuracy:.2%}, and {result.full_accuracy:.2%} in full precision.")
        if not has_weights:
            blocks.append("That is with the weights that the model was built with; --weights loads trained ones.")
    if result.missing:
        blocks.append(f"The deadline is not met. {result.missing}")
    else:
        call = f"mh.operators.replace(model, algorithms={result.algorithms}).eval()"
        blocks.append(Section(f"Take batches of {best.batch_size}, and call this model under torch.no_grad():", [call]))
    return Document(blocks, result.as_dict())


def _build_layer_table(tuning: TuningResult) -> list[Element]:
    """Build a table with a row per layer and algorithm; a layer with repeated costs lists only its chosen one."""
    head = ("layer", "input", "  algorithm", "time", "workspace", "traffic")
    rows = []
    for number, layer in enumerate(tuning.layers):
        others = sorted(set(layer.costs) - {layer.algorithm}, key=layer.costs.__getitem__)
        title = f"{layer.name} ({layer.kind})".strip()
        rows.append(
            (
                title,
                "×".join(map(str, layer.shape)),
                f"* {layer.algorithm}",
                *_format_cost(layer, layer.algorithm),
                _format_traffic(layer),
            )
        )
        if all(layer.costs != earlier.costs for earlier in tuning.layers[:number]):
            rows += [("", "", f"  {name}", *_format_cost(layer, name), "") for name in others]
    if not any(layer.least_traffic_B for layer in tuning.layers):
        return [Table(head[:-1], [row[:-1] for row in rows])]
    legend = "Traffic between the second-level cache and memory in forward is calculated, not measured."
    return [Table(head, rows), legend]


def _format_cost(layer: TunedLayer, algorithm: str) -> tuple[str, str]:
    return format_seconds(layer.costs[algorithm].seconds), format_bytes(layer.costs[algorithm].workspace_B)


def _format_traffic(layer: TunedLayer) -> str:
    if not layer.least_traffic_B:
        return ""
    bound = format_bytes(layer.least_traffic_B)
    if layer.traffic_B is None:
        return f"unknown; the bound is {bound}"
    return f"{layer.traffic_B / layer.least_traffic_B:.1f} × the bound of {bound}"
