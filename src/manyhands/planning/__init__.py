"""What a plan would cost, on this machine or on any other.

cluster/      describes hardware
simulation/   runs the real strategies on a virtual clock
prediction/   estimates time and memory, calibrates this machine, and ranks plans

This package may import `training` and all that lies below it.
"""
