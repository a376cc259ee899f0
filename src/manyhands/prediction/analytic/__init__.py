"""Costs calculated without running anything: operation counts, data sheets and the roofline."""
