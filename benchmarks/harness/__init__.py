"""What the benchmarks share: ways to time candidates in turns, PyTorch as a rival, and reports."""
