"""Decides between one machine and several hosts, and words the answer. All functions are pure.

    gain = time on the best single host, from real runs / time of the best plan on several hosts, from the model

Several hosts are advised if the gain exceeds 1 by `MIN_HOST_GAIN`, and by half of the two error bars. As in every
search, a plan that learns differently from one process competes only if it is known how many samples it needs, or if
the user has chosen it; the sentence then says so.
"""

import dataclasses
import math
from collections.abc import Mapping, Sequence

from manyhands.planning.cluster import Cluster
from manyhands.planning.prediction.hosts.measurement import format_hosts
from manyhands.planning.prediction.search.ranking import Ranked, get_sort_key
from manyhands.planning.prediction.step_time.step import HostAdvice
from manyhands.training.plan.shares import parse_proportions

#: A smaller gain is not worth a second machine.
MIN_HOST_GAIN = 0.1


def advise_on_hosts(
    ranked: Sequence[Ranked],
    apart: Sequence[Ranked],
    cluster: Cluster,
    alone_step_s: Mapping[str, float],
    target: str | None = None,
) -> HostAdvice:
    """Choose between the ranked plan that ran on one machine and the fastest on several hosts.

    ``apart``: plans of which it is not known how they learn. ``target``: in words, if times are those to a target.
    """
    alone = next((entry for entry in ranked if entry.timed is not None), None)
    best = min(_select_spread(ranked), key=get_sort_key, default=None)
    gain = None if alone is None or best is None else get_sort_key(alone)[0] / get_sort_key(best)[0]
    measure = "" if target is None else f" to {target}"
    chosen = alone
    if best is not None and (alone is None or _is_clear_gain(gain or 0.0, alone, best)):
        chosen = best
        why = "no plan on one machine could be ranked"
        if alone is not None:
            why = f"{gain:.2g} times as fast{measure} as {_format_hosts_of(alone)} alone"
        sentence = f"Use {_format_choice(best)}: {why}{_format_caveat(best)}."
    elif alone is None:
        sentence = "No plan can be advised."
    else:
        why = "there is no other host" if len(cluster.hosts) == 1 else "no plan on several hosts could be ranked"
        if best is not None and gain is not None:
            time = f"take {1 / gain:.3g} times as long" if gain < 1 / (1 + MIN_HOST_GAIN) else "not be clearly faster"
            why = f"{_format_choice(best)} would {time}{measure}"
        sentence = f"Stay on one machine, {_format_hosts_of(alone)}: {why}."
    if chosen is not None and alone is not None and (unproven := _find_unproven(apart, chosen)) is not None:
        sentence += (
            f" Steps on {_format_choice(unproven)} would be {alone.epoch_s / unproven.epoch_s:.2g} times as fast as on "
            f"one machine{_format_caveat(unproven)}."
        )
    hosts, plan = ({}, None) if chosen is None else (chosen.prediction.hosts, chosen.plan)
    return HostAdvice(sentence, hosts, plan, gain, cluster, alone_step_s)


def _select_spread(entries: Sequence[Ranked]) -> list[Ranked]:
    return [entry for entry in entries if len(entry.prediction.hosts) > 1]


def _is_clear_gain(gain: float, slower: Ranked, faster: Ranked) -> bool:
    return gain > 1 + max(MIN_HOST_GAIN, math.hypot(slower.prediction.error, faster.prediction.error) / 2)


def _find_unproven(apart: Sequence[Ranked], chosen: Ranked) -> Ranked | None:
    """Return the plan of unknown learning that exchanges most, of those about as fast as the fastest, if it gains."""
    unknown = [entry for entry in _select_spread(apart) if entry.learning == "unknown"]
    limit_s = (1 + MIN_HOST_GAIN) * min((entry.epoch_s for entry in unknown), default=0.0)
    near = (entry for entry in unknown if entry.epoch_s <= limit_s)
    mildest = max(near, key=lambda entry: entry.prediction.summary.sent_B_per_step, default=None)
    return mildest if mildest and _is_clear_gain(chosen.epoch_s / mildest.epoch_s, chosen, mildest) else None


def _format_hosts_of(entry: Ranked) -> str:
    return format_hosts(list(entry.prediction.hosts))


def _format_choice(entry: Ranked) -> str:
    """Name a plan's hosts, strategy, compressor and shares, the latter as each host's part of a batch."""
    plan, strategy = entry.plan, entry.plan.strategy
    compressor = strategy.compressor_spec
    if compressor != "none":
        strategy = dataclasses.replace(strategy, **{"compress": "none"})
    # Between hosts the optimizer's state is replicated by default, so that option is not spelled out.
    is_default = strategy.averages_gradients and strategy.with_sharded_state(False) == strategy
    shares = "equal shares"
    if weights := parse_proportions(plan.shares):
        hosts = [name for name, count in entry.prediction.hosts.items() for _ in range(count)]
        parts = (
            sum(w for w, host in zip(weights, hosts, strict=False) if host == name) for name in dict.fromkeys(hosts)
        )
        shares = f"shares of {':'.join(f'{100 * part / sum(weights):.0f}' for part in parts)}"
    mesh = "" if plan.mesh["data"] == plan.workers else f" as {plan.mesh}"
    compression = "no compressor" if compressor == "none" else compressor
    return (
        f"{_format_hosts_of(entry)} with {strategy.name if is_default else strategy}{mesh}, {compression} and {shares}"
    )


def _format_caveat(entry: Ranked) -> str:
    if entry.learning != "unknown":
        return ""
    return ", but that changes what is learned and may need more steps (search --target finds out)"
