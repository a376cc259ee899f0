"""What a plan costs, before it is run.

prediction/    the time of a step, from measured computing and the prices of its exchanges
memory/        how much memory each worker needs
search/        prices and ranks many plans
calibration/   measures this machine: transports, memory, arithmetic
operators/     tables of how long torch's operators take inside a training step
published/     formulas from papers, to compare with

measuring      `measure(crew, job)`, by which workers measure anything here
profile        measures a worker's own step for a moment; `exchanges`, `visits` and `lone_stage` measure parts of it
operations     lists what a step computes and moves, without running it; `specification` prices that by a data sheet

`compressor_choice` decides ``compress=auto`` by trying the candidates, `engine_choice` ``engine=auto`` by a rule.
"""
