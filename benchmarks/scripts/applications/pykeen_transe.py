"""PyKEEN's pipeline trains and evaluates TransE on a graph of up to 5,000 entities and 50 relations."""

import _application as app
import numpy as np
from pykeen.pipeline import pipeline
from pykeen.triples import TriplesFactory
from scipy.spatial import KDTree

ENTITIES, RELATIONS = 5000, 50


def draw_triples(count: int) -> np.ndarray:
    """Draw facts whose relations are noisy shifts in a hidden space. Some heads and relations are frequent."""
    places, shifts = np.random.randn(ENTITIES, 6), np.random.normal(0, 0.5, (RELATIONS, 6))
    heads, relations = ((n * np.random.rand(count) ** 2).astype(int) for n in (ENTITIES, RELATIONS))
    _, tails = KDTree(places).query(places[heads] + shifts[relations] + np.random.normal(0, 0.2, (count, 6)))
    return np.stack([heads, relations, tails], 1).astype(str)


def train(length: float) -> float:
    epochs, size = app.scale(length, 50, 50_000, least=10_000)
    training, testing = TriplesFactory.from_labeled_triples(draw_triples(size)).split([0.98, 0.02], random_state=0)
    with app.time_training():
        result = pipeline(
            training=training, testing=testing, model="TransE", epochs=epochs, random_seed=0, device="cpu"
        )
    return result.losses[-1]


if __name__ == "__main__":
    app.run(train)
