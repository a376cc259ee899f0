"""The content of ``manyhands list``: the names in all registries, and details that are read from the classes.

Names need no torch import; details import what they describe.
"""

import dataclasses
import inspect
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from manyhands._internal.grammar import format_value
from manyhands._internal.registry import Registry
from manyhands._internal.reports.document import Definitions, Document, Element, Section
from manyhands.communication.compression import compressors
from manyhands.communication.transports import transports
from manyhands.engine import engines
from manyhands.engine.operators import operators
from manyhands.errors import UnknownName
from manyhands.parallel.partitions import cut_strategies, partitions
from manyhands.parallel.partitions.pipeline import schedules as pipelines
from manyhands.parallel.partitions.tensor import schemes
from manyhands.parallel.strategies import strategies
from manyhands.parallel.strategies.robust import aggregations
from manyhands.planning.cluster import Cluster, clusters
from manyhands.planning.simulation.faults.registry import failures, stragglers
from manyhands.research.literature.formulas import formulas
from manyhands.tasks.data import datasets
from manyhands.tasks.models import loss_functions, metric_functions, models
from manyhands.tasks.optim import optimizer_classes, schedule_classes

REGISTRIES_BY_KIND: Mapping[str, Registry] = {
    "strategies": Registry("strategy", {**strategies, **cut_strategies}),
    "aggregations": aggregations,
    "compressors": compressors,
    "transports": transports,
    "models": models,
    "data": datasets,
    "losses": loss_functions,
    "metrics": metric_functions,
    "optimizers": optimizer_classes,
    "schedules": schedule_classes,
    "engines": engines,
    "operators": operators,
    "partitions": partitions,
    "schemes": schemes,
    "pipelines": pipelines,
    "clusters": clusters,
    "formulas": formulas,
    "stragglers": stragglers,
    "failures": failures,
}

#: Parameters that users do not write: the data set, the run or the command line fills them in.
IMPLICIT_PARAMETERS = (
    "params",
    "optimizer",
    "folder",
    "last_epoch",
    "model",
    "group",
    "ranks",
    "micro_batches",
    "asked",
)
NOTES_BY_KIND = {
    "strategies": "n: the number of parameters. What is sent is the payload of one worker, a mean over many steps.",
    "compressors": "Give one by --compress, e.g. --compress 'top_k(ratio=0.01)'. n: the number of parameters. Bytes "
    "are those of one worker for a layer of 1024 × 1024 in float32. Recommended settings lost least in "
    "`manyhands study compression`; thresholds and rates depend on the task.",
    "aggregations": "An option of synchronous and backup_workers, e.g. aggregate=krum(f=1). n: workers waited for.",
    "engines": "How one worker computes its gradients, e.g. --engine native. By default a rule chooses.",
    "operators": "These are names in mh.operators. A module that stands for one of torch's takes its arguments, too. "
    "manyhands operators MODEL measures the algorithms.",
    "partitions": "The axes of --mesh, e.g. --mesh data=2,tensor=2.",
    "pipelines": "The order of micro-batches, e.g. --mesh pipeline=2 --pipeline \"gpipe(cut='block2')\". The option "
    "cut= names the modules with which stages begin. pipedream needs --strategy pipedream.",
    "schemes": "How a network is split along the mesh's tensor axis, e.g. --mesh tensor=4 --tensor cannon. "
    "one_weird_trick splits along the data axis.",
    "clusters": "Bandwidths are in one direction for each device, while all devices of a node send. Your own cluster "
    "is a TOML file.",
    "formulas": "What published models predict for a plan, as functions in SI units: "
    "manyhands.research.literature.formulas.",
    "stragglers": "Give them by --stragglers of simulate, e.g. --stragglers 'lognormal(sigma=0.3)'. Several multiply.",
    "failures": "Give them by --failures of simulate, e.g. --failures 'failures(mtbf_s=2.6e6, checkpoint_s=30)'.",
    "metrics": "Give them by --metrics, e.g. --metrics f1,top5. Your own is a function (outputs, targets) that returns "
    "a mean over the samples or (total, count), or an object of torchmetrics.",
    "schedules": "These change the rate at every step: where torch's documentation says epoch, read step.",
}


#: Numbers of workers for which a compressor's route is listed.
ROUTE_WORKER_COUNTS = (2, 3, 4, 6, 8, 16, 32, 64, 128, 256)


@dataclass(frozen=True)
class EntryDetails:
    """What ``manyhands list KIND`` shows of one registry entry, such as a strategy or a model."""

    name: str
    about: str
    parameters: dict[str, Any] = field(default_factory=dict)  # with their defaults; … marks a required one
    facts: dict[str, Any] = field(default_factory=dict)
    paper: str = ""
    survey: str = ""

    def as_dict(self) -> dict[str, Any]:
        """Return the entry as JSON-compatible values; a required parameter has no ``default``."""
        parameters = [
            {"name": name, "default": default} if default is not ... else {"name": name}
            for name, default in self.parameters.items()
        ]
        return {**dataclasses.asdict(self), "parameters": parameters}


def list_names_by_kind() -> dict[str, list[str]]:
    """Return the names of all registry entries, by kind."""
    return {kind: list(registry) for kind, registry in REGISTRIES_BY_KIND.items()}


def describe_entries(kind: str) -> list[EntryDetails]:
    """Describe all entries of one kind, in the registry's order."""
    if kind not in REGISTRIES_BY_KIND:
        raise UnknownName("kind of entry", kind, REGISTRIES_BY_KIND)
    return [_describe_entry(kind, name, REGISTRIES_BY_KIND[kind].load(name)) for name in REGISTRIES_BY_KIND[kind]]


def _describe_entry(kind: str, name: str, loaded: Any) -> EntryDetails:
    paper = getattr(loaded, "paper", None)
    return EntryDetails(
        name,
        _get_summary(kind, name, loaded),
        {} if kind in ("transports", "partitions", "formulas", "metrics") else _get_parameter_defaults(loaded),
        _collect_facts(kind, name, loaded),
        str(paper) if paper is not None else "",
        paper.survey if paper is not None else "",
    )


def _get_summary(kind: str, name: str, loaded: Any) -> str:
    # These are described by their file's docstring, not their class's: a transport's class is only one end of it, a
    # partition's says what a strategy sees, and a schedule's file says what it is for. Two engines share a file.
    own_file = kind in ("partitions", "pipelines", "engines") or (
        kind in ("transports", "formulas") and loaded.__module__.rpartition(".")[2] == name
    )
    text = inspect.getdoc(inspect.getmodule(loaded) if own_file else loaded) or ""
    return " ".join(text.split("\n\n")[0].split()).replace("``", "`")


def _get_parameter_defaults(loaded: Any) -> dict[str, Any]:
    parameters = {}
    for p in inspect.signature(loaded).parameters.values():
        is_filled = p.name in IMPLICIT_PARAMETERS or (p.name in ("inputs", "classes") and p.default is p.empty)
        if not is_filled and p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD):
            parameters[p.name] = ... if p.default is p.empty else p.default
    return parameters


def _collect_facts(kind: str, name: str, loaded: Any) -> dict[str, Any]:
    if kind == "strategies":
        strategy = loaded()
        return {
            **_describe_guarantees(loaded),
            "replicas": "none: its workers own parts of one model"
            if not strategy.follows_schedule
            else "bit-identical"
            if strategy.identical
            else "may differ",
            "results": "repeat bit for bit" if strategy.deterministic else "differ from run to run",
            "sends": "what passes between its nodes or stages"
            if strategy.updates_during_passes
            else _describe_traffic(strategy),
        }
    if kind == "operators":
        return _describe_algorithms(getattr(loaded, "algorithms", ()))
    if kind == "pipelines":
        return _describe_pipeline_schedule(name, loaded)
    if kind == "aggregations":
        rule = loaded()
        return {"needs": rule.requirement, "bears": f"{rule.count_tolerated(5)} of 5 workers by default"}
    if kind == "compressors":
        return _describe_compressor(name, loaded())
    if kind == "transports":
        return {
            "shares memory": _format_yes_no(loaded.shares_memory),
            "one-sided memory": _format_yes_no(loaded.one_sided),  # holds the parameters that servers hold otherwise
            "communicates beside compute": _format_yes_no(loaded.overlaps),
        }
    if kind == "optimizers":
        from manyhands.tasks.optim.optimizers import ELEMENTWISE

        return {
            "element by element": _format_yes_no(loaded in ELEMENTWISE)
            + ("" if loaded in ELEMENTWISE else ", never sharded")
        }
    if kind == "clusters":
        return _describe_hardware(loaded())
    if kind == "metrics":
        return {"better": "more" if loaded.higher_is_better else "less"}
    if kind == "losses":
        return {"over workers": "added" if loaded.reduction == "sum" else "averaged"}
    return {}


def _describe_algorithms(algorithms: Registry | Sequence[str]) -> dict[str, Any]:
    """Describe an operator's algorithms, with one line for each if they have their own registry."""
    if not isinstance(algorithms, Registry):
        return {"algorithms": ", ".join(algorithms)} if algorithms else {}
    classes = {name: algorithms.load(name) for name in algorithms}
    return {
        f"algorithm {name}": f"{_get_summary('algorithms', name, cls)} {cls.paper.authors} ({cls.paper.year})"
        for name, cls in classes.items()
    }


def _describe_compressor(name: str, compressor: Any) -> dict[str, Any]:
    from manyhands.communication.compression.common.state import VectorLayout
    from manyhands.research.literature.compression_study.settings import get_recommended_settings

    n = 2**20
    layout = VectorLayout(((1024, 1024),))
    traffic = []
    for workers in (2, 8):
        cost = compressor.cost(layout, workers)
        traffic.append(f"{cost.sent_B / n:.3g} n bytes with {workers} workers ({cost.route})")
    routes: dict[str, int] = {}
    for workers in () if compressor.variable else ROUTE_WORKER_COUNTS:
        routes.setdefault(compressor.cost(layout, workers).route, workers)
    first, *others = routes.items() or [("gather, or dense in steps where that sends less", 2)]
    contraction, variance = compressor.contraction(n), compressor.variance(n)
    promises = [
        "lossless" if compressor.lossless else "",
        "unbiased" if compressor.unbiased and not compressor.lossless and not compressor.feedback else "",
        f"‖x − C(x)‖² ≤ {1 - contraction:.3g} ‖x‖²" if 1e-3 < contraction < 1 else "",
        f"E ‖x − C(x)‖² ≤ {variance:.3g} ‖x‖²" if 0 < variance < math.inf else "",
        "what is not sent goes into a residual for later steps" if compressor.feedback else "",
    ]
    return {
        "sends": ("at most " if compressor.variable else "") + ", ".join(traffic) + "; dense 4 n, 7 n",
        "payloads": "added by an all-reduce" if compressor.summable else "decoded by every worker",
        "route": ", ".join([first[0], *(f"{route} from {workers} workers" for route, workers in others)]),
        "promises": "; ".join(filter(None, promises)) or "nothing about a single step",
        "recommended": "; ".join(
            f"{s.compress} with {s.optimizer} on {task}" for task, s in get_recommended_settings(name)
        ),
    }


def _describe_hardware(cluster: Cluster) -> dict[str, Any]:
    device = cluster.device
    devices_per_node = cluster.devices_per_node
    peaks = ", ".join(f"{dtype} {peak}" for dtype, peak in device.peak.items())
    links = {
        f"link {level}": f"{link.kind}, {link.bandwidth_Bps(devices_per_node) / 1e9:.3g} GB/s, {link.latency}"
        for level, link in cluster.links.items()
    }
    return {
        "a node": f"{devices_per_node} × {device.name}, {device.memory}, {device.memory_bandwidth}",
        "peak": peaks,
        **links,
    }


def _describe_pipeline_schedule(name: str, schedule: Any) -> dict[str, Any]:
    """Describe a schedule's idle fraction and micro-batches in flight, for 4 equal stages and 8 micro-batches."""
    from manyhands.parallel.partitions.pipeline.scheduling.schedule import compute_bubble_fraction, count_peak_in_flight

    if name == "written":
        return {}
    order = schedule(4, 8)
    return {
        "bubble": f"{compute_bubble_fraction(order):.3f} with 4 ranks and 8 micro-batches",
        "in flight": f"{', '.join(map(str, count_peak_in_flight(order)))} there, by rank",
    }


def _format_yes_no(value: bool) -> str:
    return "yes" if value else "no"


def _describe_traffic(strategy: Any) -> str:
    """Describe the bytes that a strategy sends per step with 2 and with 8 workers."""
    n = 2**20
    with_2, with_8 = (strategy.traffic(n, workers, 1).sent_B_per_step / n for workers in (2, 8))
    if not with_8:
        return "nothing in a step"
    change = f" with 2 workers, {with_8:.3g} n with 8" if with_8 != with_2 else ""
    return f"{'at most ' if strategy.traffic_is_upper_bound else ''}{with_2:.3g} n a step{change}"


def _describe_guarantees(cls: Any) -> dict[str, str]:
    from manyhands.cli.diagnostics.verify import iter_strategy_variants

    strategy_variants = [cls()] if cls().updates_during_passes else iter_strategy_variants([cls.name])
    texts = {str(s): describe_guarantee(s) for s in strategy_variants}
    first, *others = dict.fromkeys(texts.values())
    return {f"guarantee of {text}": value for text, value in texts.items()} if others else {"guarantee": first}


def describe_guarantee(strategy: Any) -> str:
    """Describe how closely N workers under the strategy match one process that trains on the global batch."""
    from manyhands.communication.transports.shared import Shared
    from manyhands.parallel.interfaces import PlanContext

    setting = PlanContext(workers=2, transport=Shared.name, shares_memory=True, elementwise=True, stateless=True)
    if strategy.exact(dataclasses.replace(setting, stateless=False)):
        return "exact: N workers equal one on the joined batch, up to summation order"
    if strategy.exact(setting):
        return "exact with an optimizer that keeps no state (plain SGD), else an approximation"
    return "an approximation"


def build_names_document(names_by_kind: Mapping[str, Sequence[str]]) -> Document:
    """Build the output of ``manyhands list``: one line of registered names for each kind."""
    names = Definitions([(kind, ", ".join(entries)) for kind, entries in names_by_kind.items()])
    hint = "For details: manyhands list KIND. Give your own as my_pkg.module:name."
    return Document([names, "", hint], names_by_kind)


def build_details_document(kind: str, entries: Sequence[EntryDetails]) -> Document:
    """Build the output of ``manyhands list KIND``: each entry's options, description, properties and paper."""
    blocks: list[Element] = []
    for entry in entries:
        details = [entry.about, *(f"{name}: {value}" for name, value in entry.facts.items())]
        if entry.paper:
            details.append(entry.paper + (f" (survey §{entry.survey})" if entry.survey else ""))
        blocks += [Section(_format_signature(entry), details, indent=4), ""]
    blocks = [*blocks, NOTES_BY_KIND[kind]] if kind in NOTES_BY_KIND else blocks[:-1]
    return Document(blocks, {kind: [entry.as_dict() for entry in entries]})


def _format_signature(entry: EntryDetails) -> str:
    inner = [
        name if default is ... else f"{name}={format_value(default)}" for name, default in entry.parameters.items()
    ]
    return f"{entry.name}({', '.join(inner)})" if inner else entry.name
