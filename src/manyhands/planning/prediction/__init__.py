"""Predicts the time and memory of a plan before it is run.

profiles/          what a step computes and exchanges, on no particular cluster; its sources and its cache
step_time/         the cost of a step, from a profile and a cluster; or from short real runs
memory/            how much memory each worker needs
search/            estimates and ranks many plans
calibration/       measures this machine: transports, memory, arithmetic
operator_tables/   how long torch's operators take inside a training step
analytic/          counts a step's operations without running it, and estimates their time from a data sheet
auto/              decides ``compress=auto`` by trying the candidates, and ``engine=auto`` by a rule

The cost of a single exchange is in `simulation.costs.exchange`.
"""
