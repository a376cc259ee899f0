"""Predicts each worker's memory, in parts, before anything is started (`footprint`), and if it fits (`fitting`)."""
