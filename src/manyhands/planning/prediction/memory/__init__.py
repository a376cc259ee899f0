"""Predicts each worker's memory before a run (``footprint.py``), and whether it fits (``capacity.py``)."""
