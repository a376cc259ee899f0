"""The exchanges of a script's own `DistributedDataParallel`, under any launcher.

hooks    decides what each module gets, and reports
groups   connects the ranks of a process group
buckets  averages gradients
rounds   averages parameters instead, by a strategy
stops    ends a script whose ranks stop at different steps
options  the options of `manyhands run` that apply
"""
