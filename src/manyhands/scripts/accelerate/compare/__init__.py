"""`manyhands accelerate --compare`, which runs a script with and without the native engine.

The `procedure` makes dry runs, which `observer` records and `verdict` compares. `evaluations` does that for
calls without gradients.
"""
