"""Runs a user's script without changing the user's files, for `advise`, `check` and `accelerate --compare`.

launch          starts the workers, and kills them when the caller has what it needs
protection      what this system cannot guarantee, and the set-up of a worker's process
scratch_files   redirects the script's writes to a scratch folder
step_events     tells a listener of the script's backward passes and updates
landlock        makes the kernel reject the writes that this misses; `seccomp` covers permissions, owners and times
"""
