"""Recurrent layers: fused, as a wavefront over cores, and within a memory budget. Start reading at `modules`."""
