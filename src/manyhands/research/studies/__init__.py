"""Studies: run a grid of tasks and plans, store one row per run, and compare the results in a report.

Start with `grid`, which describes a study, and `runner.rounds`, which runs it.
`manyhands.studies` has the public names.
"""
