"""Benchmarks, in folders by what they measure. ``python -m benchmarks`` runs them all; see `__main__`."""
