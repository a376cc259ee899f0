"""Runs a user's script without changing the user's files, for `advise`, `check` and `accelerate --compare`.

launch          starts the workers, and kills them when the caller has what it needs
protection      what this system cannot guarantee, and the set-up of a worker's process
step_events     tells a listener of the script's backward passes and updates

The files are kept apart by `manyhands.scripts.workspace`.
"""
