"""Wait-free back-propagation: a layer's gradients are sent while the layers before it are still computing.

    backward    the link sends each layer's gradients as they become ready, one after another; then the next station, if
                there is one (e.g. for summing), handles them in the same order
    forward     a layer begins when its parameters have arrived; they arrive in the order in which they are needed

H. Zhang et al. 2017, "Poseidon: An Efficient Communication Architecture for Distributed Deep Learning on GPU Clusters",
USENIX ATC, section 3.1. This is the timeline of one worker and one link, exact for constant times; without the method
nothing overlaps and all times are added.
"""

from collections.abc import Sequence

from manyhands._internal.registry import Reference

#: For each layer, in the order of the phase: seconds of computing, and seconds to send its parameters or gradients.
LayerTimes = Sequence[tuple[float, float]]


def backward_s(layers: Sequence[Sequence[float]]) -> float:
    """Return the seconds until the last gradient has arrived; ``layers`` from the last to the first.

    Each layer lists its seconds of computing, then those at each station of its gradients, equally many for all layers.
    """
    computed = 0.0
    free_at = [0.0] * max((len(stations) for _, *stations in layers), default=0)
    for compute_s, *stations in layers:
        computed += compute_s
        ready = computed
        for i, station_s in enumerate(stations):
            if station_s:
                ready = free_at[i] = max(free_at[i], ready) + station_s
    return max([computed, *free_at])


def forward_s(layers: LayerTimes) -> float:
    """Return the seconds of a forward pass in which each layer waits for its parameters to arrive. Layers are given in
    forward order, and all parameters are requested at the start.
    """
    computed = arrived = 0.0
    for compute_s, travel_s in layers:
        arrived += travel_s
        computed = (max(computed, arrived) if travel_s else computed) + compute_s
    return computed


vars(backward_s)["paper"] = Reference(
    "H. Zhang et al.",
    "Poseidon: An Efficient Communication Architecture for Distributed Deep Learning on GPU Clusters",
    2017,
    "USENIX ATC, 181-193",
    survey="VI-B",
)
