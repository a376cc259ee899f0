"""Measure plans and hosts by short real runs, for `predict`, `search` and `calibrate`."""
