"""Schemes, experiments and formulas from individual papers. The core reaches them only through registries."""
