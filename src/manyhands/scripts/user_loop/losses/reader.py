"""Computes each worker's loss weight: parses the loss into terms, exchanges them, and warns once of uncertain cases.

Payload: the terms travel in the roll call of the backward pass. Losses with more than `MAX_INLINE_NUMBERS` numbers take
one more exchange, and so do losses whose terms differ between workers.
"""

import contextlib
import functools
import logging
import math
import struct
import zlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import Tensor

from manyhands.communication.communicator import Communicator
from manyhands.engine.tape import saved_value
from manyhands.parallel.strategies.common.step_sync import all_gather_json, all_gather_rows
from manyhands.scripts.user_loop.call_sites import CallSite, find_call_site
from manyhands.scripts.user_loop.losses.layouts import (
    AutogradEdge,
    SampleDependence,
    SampleLayout,
    SampleLayoutResolver,
    get_operation_name,
)
from manyhands.scripts.user_loop.losses.terms import LossFactor, LossTerm, ParsedLoss, read_terms
from manyhands.scripts.user_loop.losses.weights import (
    FactorHistory,
    LossWeights,
    TermWeigher,
    WeightDoubt,
    compute_sample_weights,
)
from manyhands.scripts.user_loop.step.torch_hooks import BackwardCall

log = logging.getLogger(__name__)

#: The numbers of a loss that fit into an announcement.
MAX_INLINE_NUMBERS = 16
#: The whole graph of a loss is searched in passes 1, 2, 4, …, and then at this interval.
CHECK_PERIOD = 128
#: This many results of `LoopWorker.sum` are remembered.
MAX_TOTALS = 8

DECLARE_LOSS_HINT = (
    "Declare it with worker.backward(loss, count=n) for a mean of n values, or with reduction='sum' or 'mean'. "
    "Compute a loss that needs the whole batch from mh.gather(…)"
)
SEVERAL_LOSSES_DOUBT = WeightDoubt(
    "is one of several from which the loop sets .grad, and the result is taken for a mean over samples",
    fix="Say which it is with mh.join(reduction='mean' or 'sum')",
)
ALONE = (
    "If one worker calls backward() for something else than training, call model.eval() first, or torch.autograd.grad"
)


@dataclass
class LossSite:
    """A line of the user's script that differentiates a loss, with this worker's cached analysis of it."""

    call: CallSite
    line: str
    visits: int = 0
    rows: tuple[int, ...] = ()
    layouts: list[tuple[str, SampleLayout]] = field(default_factory=list)  # in the order in which they are asked for
    is_aside: bool = False  # its last pass has reached no prepared parameter
    feeds_updates: bool = False  # an update has followed one of its passes
    recorded: _RecordedLoss | None = None  # its last loss, if that was of a recorded step

    @property
    def is_due(self) -> bool:
        """Whether this call of the line runs the expensive checks: calls 1, 2, 4, …, and every `CHECK_PERIOD`-th."""
        return not (self.visits & (self.visits - 1) and self.visits % CHECK_PERIOD)


class LossMessage(NamedTuple):
    """The summary of a loss that a worker sends to the others before a backward pass."""

    checksum: float  # of its structure
    numbers: list[float]  # at most `MAX_INLINE_NUMBERS` of `LocalLoss.numbers`


class LocalLoss(NamedTuple):
    """This worker's loss, parsed into terms, with the site that computed it."""

    site: LossSite
    reading: ParsedLoss
    message: LossMessage
    numbers: list[float]


class LossWeighting(NamedTuple):
    """The workers' weights in a backward pass, and extra factors for local terms that need other weights."""

    weights: LossWeights
    factors: Sequence[tuple[Any, float]] = ()  # by autograd node

    @contextlib.contextmanager
    def scale_terms(self) -> Iterator[None]:
        """Return a context in which backward applies `factors`."""
        with contextlib.ExitStack() as hooks:
            for node, factor in self.factors:
                hooks.enter_context(node.register_prehook(functools.partial(_multiply, factor)))
            yield


class _TermKey(NamedTuple):
    """The key that identifies a loss term across workers and steps."""

    reduction: str
    operation: str
    doubt: str
    divides: tuple[bool, ...]  # of each factor


class _CachedWeighting(NamedTuple):
    """The loss weights of the last backward pass at a call site, keyed by all that they depend on."""

    key: tuple[Any, ...]
    weighing: LossWeighting


class _RecordedLoss(NamedTuple):
    """The parsed loss of a step that the native engine replays, whose graph is the same in every step."""

    root: Tensor
    context: tuple[Any, ...]  # all that it depends on outside the graph
    loss: LocalLoss

    def is_valid(self, root: Tensor, context: tuple[Any, ...]) -> bool:
        """Return whether parsing the loss ``root`` now would give the cached terms, apart from their warnings."""
        dependencies = self.loss.reading.dependencies
        is_same = root is self.root and context == self.context
        return is_same and dependencies is not None and dependencies.are_unchanged()


#: The weighing of the only worker's loss.
UNWEIGHTED = LossWeighting(LossWeights([1.0]))


def _multiply(factor: float, gradients: Sequence[Tensor | None]) -> tuple[Tensor | None, ...]:
    # The gradient of a mean of no values is not finite.
    return tuple(g if g is None else g * factor if factor else torch.zeros_like(g) for g in gradients)


class LossReader:
    """Parses this worker's losses and computes their weights. ``warn(key, message)`` logs once for each key."""

    def __init__(self, comm: Communicator, replicas: int, reduction: str, warn: Callable[[str, str], None]) -> None:
        #: What all losses are: mean, sum, or auto to read each.
        self.reduction = reduction
        #: The lengths of the prepared data sets, by which a sum may be divided.
        self.lengths: list[int] = []
        self._totals: list[float] = []  # results of `LoopWorker.sum` since the last update
        #: The constants by which a trainer divides the losses, until the next update.
        self.constants: list[float] = []
        #: Whether the script has used `mh.gather`.
        self.gathers = False
        self._comm = comm
        self._replicas = replicas
        self._warn = warn
        #: Whether the user has been told that the weight of a loss is uncertain.
        self.has_warned = False
        self._sites: dict[tuple[int, ...], LossSite] = {}
        self._histories: dict[tuple[Any, ...], FactorHistory] = {}
        self._loops: dict[str, str] = {}  # by line, what a loss with a loop over samples is as a whole
        self._weighings: dict[str, _CachedWeighting] = {}  # by line: its last pass, if that has changed no history
        self._settled: set[tuple[WeightDoubt, str]] = set()
        #: Until the number of the step's passes is known; each with its line.
        self._deferred: dict[WeightDoubt, str] = {}

    def note_total(self, value: Any) -> None:
        """Remember a scalar result of ``worker.sum``, in case the next loss is divided by it."""
        if isinstance(value, int | float) or (isinstance(value, Tensor) and value.numel() == 1):
            self._totals[:] = [*self._totals[1 - MAX_TOTALS :], float(value)]

    def visit(self) -> LossSite:
        """Return the `LossSite` of the user's line that is computing gradients, and increment its call count."""
        call = find_call_site()
        site = self._sites.get(call.key) or self._sites.setdefault(call.key, LossSite(call, str(call)))
        site.visits += 1
        return site

    def read(
        self, site: LossSite, call: BackwardCall, rows: tuple[int, ...], given: LossTerm | None = None
    ) -> LocalLoss:
        """Parse a loss into terms before its backward pass, or use the term that the user has declared. Local."""
        has_edges = call.recorded is None and not all(isinstance(x, Tensor) for x in call.roots)
        if given is None and (self.reduction != "auto" or has_edges):
            given = LossTerm("sum" if self.reduction == "sum" else "samples")
        earlier, site.recorded = site.recorded, None
        if given is not None:
            return _encode(site, ParsedLoss([given], [[]]))
        if call.recorded is None or len(call.roots) != 1 or call.gradients[0] is not None:
            return _encode(site, self._read_graph(site, call, rows))
        root = call.roots[0]
        context = (rows, self.gathers, tuple(self._totals), tuple(self.constants), call.recorded.sizes)
        if earlier is None or site.is_due or not earlier.is_valid(root, context):
            earlier = _RecordedLoss(root, context, _encode(site, self._read_graph(site, call, rows)))
        site.recorded = earlier
        return earlier.loss

    def _read_graph(self, site: LossSite, call: BackwardCall, rows: tuple[int, ...]) -> ParsedLoss:
        # A short last batch keeps the layouts: the smaller a size, the likelier that another dim has it, too.
        if rows > site.rows or (site.is_due and rows == site.rows):
            site.rows = rows
            site.layouts.clear()
        known, asked = site.layouts, 0
        layouts: SampleLayoutResolver | None = None

        def layout_of(edge: AutogradEdge) -> SampleLayout:
            nonlocal asked, layouts
            operation = get_operation_name(edge[0])
            if asked == len(known) or known[asked][0] != operation:
                layouts = layouts or SampleLayoutResolver(rows, gathers=self.gathers)
                known[asked:] = [(operation, layouts[edge])]
            asked += 1
            return known[asked - 1][1]

        try:
            reading = read_terms(
                call.roots,
                call.gradients,
                layout_of,
                rows=rows,
                totals=self._totals,
                constants=self.constants,
            )
        except (RuntimeError, TypeError, ValueError, LookupError, AttributeError) as error:
            # An operation that saves something unusual must not end the training. Real faults recur in backward.
            log.debug("the loss at %s cannot be read", site.line, exc_info=error)
            return ParsedLoss([LossTerm("samples", doubt="has operations that cannot be read")], [[]])
        if layouts is not None and any(x.kind is SampleDependence.SAMPLE or x.partial for _, x in known):
            known.clear()  # these depend on the number of rows that a mask has left
        return reading

    def weigh(
        self, loss: LocalLoss | None, messages: Sequence[LossMessage | None], samples: Sequence[float | None]
    ) -> LossWeighting:
        """Compute the workers' loss weights for a backward pass from each rank's loss summary and sample count. A
        message of None marks a rank that skips the pass. Collective.
        """
        checksums = [message and message.checksum for message in messages]
        if loss is None or checksums.count(loss.message.checksum) < len(messages):
            return self._weigh_different(loss, samples)
        if self._loops and (recalled := self._recall_loop(loss.site.line, samples)):
            return recalled
        numbers: Any = [message.numbers for message in messages if message is not None]
        terms = loss.reading.terms
        if len(terms) == 1 and terms[0].reduction == "mean" and not terms[0].factors and not terms[0].doubt:
            return LossWeighting(
                LossWeights([own[0] if n != 0 else 0.0 for own, n in zip(numbers, samples, strict=True)])
            )
        if len(loss.numbers) > MAX_INLINE_NUMBERS:
            with self._comm.count_as("control"):
                numbers = all_gather_rows(torch.tensor(loss.numbers, dtype=torch.float64), self._comm).tolist()
        return self._weigh_numbers(loss, numbers, samples)

    def weigh_alone(self, loss: LocalLoss, samples: float | None) -> LossWeighting:
        """Compute loss weights without communication, assuming that all workers have this worker's loss."""
        size = self._comm.size
        of_all = [0.0 if rank in self._comm.lost_ranks else samples for rank in range(size)]
        return self._recall_loop(loss.site.line, of_all) or self._weigh_numbers(loss, [loss.numbers] * size, of_all)

    def _weigh_numbers(
        self, loss: LocalLoss, numbers: Sequence[Sequence[float]], samples: Sequence[float | None]
    ) -> LossWeighting:
        """Compute the weights of losses with the same structure on all ranks, from each rank's `LocalLoss.numbers`."""
        line, reading, count = loss.site.line, loss.reading, len(loss.numbers)
        bits = [struct.pack(f"{count}d", *own[:count]) for own in numbers]  # as bits, NaN equals NaN
        key = (loss.message.checksum, bits, list(samples), len(self.lengths), all(reading.nodes))
        cached = self._weighings.get(line)
        if cached is not None and cached.key == key:
            return cached.weighing
        table = list(zip(*(_unpack(reading.terms, own) for own in numbers), strict=True))
        history = self._find_history(line, tuple(map(_make_term_key, reading.terms)))
        before = history.copy()
        weighing = self._weigh_table(line, table, samples, reading.nodes)
        if history == before and not weighing.factors:  # factors belong to the nodes of one graph
            self._weighings[line] = _CachedWeighting(key, weighing)
        return weighing

    def _find_history(self, line: str, keys: tuple[Any, ...]) -> FactorHistory:
        return self._histories.get((line, keys)) or self._histories.setdefault((line, keys), FactorHistory())

    def _recall_loop(self, line: str, samples: Sequence[float | None]) -> LossWeighting | None:
        """Reuse the earlier classification of a loss built in a loop over samples, when a worker has a single sample
        and its graph therefore shows no loop. Return None otherwise.
        """
        if line not in self._loops or 1 not in samples:
            return None
        if self._loops[line] == "sum":
            return LossWeighting(LossWeights([float(n != 0) for n in samples], is_sum=True))
        if self._loops[line] != "mean":
            self.report(line, WeightDoubt("has a loop over samples, which a worker with a single sample does not show"))
        return LossWeighting(compute_sample_weights(samples))

    def _weigh_different(self, loss: LocalLoss | None, samples: Sequence[float | None]) -> LossWeighting:
        """Compute loss weights when the workers' losses have different terms; a missing term has weight 0."""
        if loss is not None:
            loss.site.recorded = None  # the difference may be a doubt that held for one batch only
        with self._comm.count_as("control"):
            reports = all_gather_json(loss and [loss.site.line, loss.reading.terms], self._comm)
        lines: dict[int, str] = {}
        of_ranks: list[list[LossTerm]] = [[] for _ in reports]
        for rank, report in enumerate(reports):
            if report and samples[rank] != 0:
                lines[rank], encoded_terms = report
                of_ranks[rank] = _decode(encoded_terms)
        fullest = max(range(len(reports)), key=lambda rank: len(of_ranks[rank]))
        places = [_align_terms(terms, of_ranks[fullest]) for terms in of_ranks]
        if lines and (recalled := self._recall_loop(lines[fullest], samples)):
            return recalled
        if None in places or len(set(lines.values())) > 1:
            doubts = [term.doubt for terms in of_ranks for term in terms if term.doubt]
            others = sorted(set(lines.values()) - {lines[fullest]})
            doubt = WeightDoubt(doubts[0] if doubts else "has other terms on each worker")
            self.report(
                lines[fullest], WeightDoubt(f"meets another worker's at {others[0]}", fix=ALONE) if others else doubt
            )
        if None in places or not lines:
            return LossWeighting(compute_sample_weights(samples))
        table: list[list[LossTerm | None]] = [[None] * len(reports) for _ in of_ranks[fullest]]
        nodes: list[list[Any]] = [[] for _ in table]
        for rank, terms in enumerate(of_ranks):
            for k, (term, place) in enumerate(zip(terms, places[rank] or (), strict=True)):
                table[place][rank] = term
                if rank == self._comm.rank and loss is not None:
                    nodes[place] = loss.reading.nodes[k]
        return self._weigh_table(lines[fullest], table, samples, nodes)

    def _weigh_table(
        self,
        line: str,
        table: Sequence[Sequence[LossTerm | None]],
        samples: Sequence[float | None],
        nodes: Sequence[Sequence[Any]],
    ) -> LossWeighting:
        """Compute loss weights from a table with a row per loss term and a column per rank. ``nodes`` has this worker's
        autograd nodes for each term.
        """
        rank, copies = self._comm.rank, self._comm.size // self._replicas
        keys = tuple(_make_term_key(next(term for term in row if term is not None)) for row in table)
        self._weighings.pop(line, None)
        weigher = TermWeigher(samples, copies, self._find_history(line, keys), self.lengths)
        of_terms = [weigher.weigh(index, row, siblings=len(table)) for index, row in enumerate(table)]
        for doubt in weigher.doubts:
            self.report(line, doubt)
        by_samples = compute_sample_weights(samples)
        if any(key.operation == "loop" for key in keys) and 1 not in samples:
            self._loops[line] = _classify_reduction(of_terms, by_samples)
        # A term that is the same on all workers takes the weights of the others, if these add up to 1.
        fixed = [k for k, key in enumerate(keys) if key.reduction != "replicated" or of_terms[k] != by_samples]
        weights = of_terms[fixed[0]] if fixed else by_samples
        adds_up = not weights.is_sum and weights.scale == 1 and any(weights.values)
        if all(of_terms[k] == weights for k in fixed) and (adds_up or len(fixed) == len(table)):
            return LossWeighting(
                weights, [] if weights.values[rank] else [(node, 0.0) for own in nodes for node in own]
            )
        base, factors = by_samples.of(rank, copies), dict[Any, float]()
        for k in fixed if base else ():
            factor = of_terms[k].of(rank, copies) / base
            for node in nodes[k]:
                if not math.isclose(factors.setdefault(node, factor), factor):
                    self._warn(
                        line, f"the loss at {line} uses one sum over samples with two weights. {DECLARE_LOSS_HINT}"
                    )
        return LossWeighting(by_samples, [(node, factor) for node, factor in factors.items() if factor != 1])

    def report(self, line: str, doubt: WeightDoubt) -> None:
        """Warn on worker 0 that a loss's weights are uncertain; defer warnings that depend on the step's pass count."""
        if doubt.if_passes is not None or doubt.unless_passes:
            if (doubt, line) not in self._settled:
                self._deferred[doubt] = line
        elif self._comm.rank == 0 and self._replicas > 1:
            risk = "so workers may not learn what one process would (`manyhands check` tells)"
            self.has_warned = True
            self._warn(line, f"the loss at {line} {doubt.text}, {risk}. {doubt.fix or DECLARE_LOSS_HINT}")

    def end_step(self, passes: int) -> None:
        """Clear the per-step state, and log the deferred loss warnings that apply to this number of backward passes."""
        self._totals.clear()
        self.constants.clear()
        while self._deferred:
            doubt, line = self._deferred.popitem()
            if doubt.if_passes in (None, passes) and passes not in doubt.unless_passes:
                self.report(line, WeightDoubt(doubt.text, fix=doubt.fix))
            self._settled.add((doubt, line))  # the last step of an epoch may have fewer passes


def is_scaled(call: BackwardCall) -> bool:
    """Return whether a `torch.amp.GradScaler` may have multiplied the loss: its factor is a float32 tensor."""
    node = getattr(call.roots[0], "grad_fn", None)
    factor = saved_value(node, "other") if get_operation_name(node) == "Mul" else None
    return isinstance(factor, Tensor) and factor.dtype is torch.float32 and not factor.requires_grad


def _encode(site: LossSite, reading: ParsedLoss) -> LocalLoss:
    """Package a parsed loss with the checksum and numbers that describe it to the other workers."""
    numbers: list[float] = []
    structure: list[tuple[Any, ...]] = []
    for term in reading.terms:
        numbers.append(term.size)
        for factor in term.factors:
            numbers += (factor.value, factor.matched)
            structure.append((factor.kind, factor.divides))
        structure.append((term.reduction, term.operation, term.partial, term.doubt))
    message = LossMessage(_checksum(site.line, *structure), numbers[:MAX_INLINE_NUMBERS])
    return LocalLoss(site, reading, message, numbers)


@functools.lru_cache(maxsize=256)
def _checksum(*structure: Any) -> float:
    return float(zlib.crc32(repr(structure).encode()))


def _classify_reduction(of_terms: Sequence[LossWeights], by_samples: LossWeights) -> str:
    """Return whether all terms together are a ``mean`` or a ``sum`` over samples, or ``mixed``."""
    if all(weights.is_sum and set(weights.values) <= {0, 1} for weights in of_terms):
        return "sum"
    ranks = range(len(by_samples.values))
    return "mean" if all(math.isclose(x.of(r), by_samples.of(r)) for x in of_terms for r in ranks) else "mixed"


def _unpack(terms: Sequence[LossTerm], numbers: Sequence[float]) -> list[LossTerm]:
    """Return copies of the loss terms with the sizes and factor values that another worker has sent."""
    take = iter(numbers).__next__
    return [
        term._replace(size=take(), factors=tuple(LossFactor(f.kind, f.divides, take(), take()) for f in term.factors))
        for term in terms
    ]


def _decode(terms: Sequence[Sequence[Any]]) -> list[LossTerm]:
    read = [LossTerm(*term) for term in terms]
    return [term._replace(factors=tuple(LossFactor(*factor) for factor in term.factors)) for term in read]


def _make_term_key(term: LossTerm) -> _TermKey:
    return _TermKey(term.reduction, term.operation, term.doubt, tuple(factor.divides for factor in term.factors))


def _align_terms(terms: Sequence[LossTerm], fullest: Sequence[LossTerm]) -> list[int] | None:
    """Return each loss term's index in the longest term list of any worker; None if there is no unique match."""
    keys, all_keys = [_make_term_key(term) for term in terms], [_make_term_key(term) for term in fullest]
    if any(keys.count(key) != all_keys.count(key) for key in keys):
        return None
    places = [place for place, key in enumerate(all_keys) if key in keys]
    return places if [all_keys[place] for place in places] == keys else None
