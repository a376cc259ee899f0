"""Predicts plans for a model whose parameters are on the meta device, so that it may be far larger than this machine.

layers      each layer's operators, collectives and allocations for a micro-batch, under tensor parallelism
layout      the layers as a plan's stages: what each rank holds, sends and allocates
step        their times by the device's specification, as a `StepProfile`
search      the candidates of a search, and their costs
simulation  a run with sizes only

A trace takes a fraction of a second whatever the depth, and serves every pipeline and number of replicas.

`manyhands plan`, GPU clusters and ``--compute roofline`` build models of 256 MB or more this way, as does any
prediction that would not fit. Schemes from the literature, and control flow that depends on values, are rejected.
"""
