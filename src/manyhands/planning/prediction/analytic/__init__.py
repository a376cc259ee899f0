"""Estimates a training step's time without running it, from FLOP counts, device specifications and a roofline model."""
