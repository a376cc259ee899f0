"""Parallel schemes, experiments and formulas from individual papers, which manyhands loads only through registries."""
