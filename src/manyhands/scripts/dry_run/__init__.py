"""Runs a user's script without changing the user's files, for `advise`, `check` and `accelerate --compare`.

job             what encloses the script in each worker
launch          starts the workers, kills them when the caller has what it needs, and says how the run has ended
ranks           does that on the ranks of a launcher
protection      what this system cannot guarantee, and the set-up of a worker's process
step_events     tells a listener of the script's backward passes and updates

The files are kept apart by `manyhands.scripts.workspace`.
"""
