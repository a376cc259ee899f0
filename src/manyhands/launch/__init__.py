"""Start workers on this machine, run jobs on them, detect their failures, and clean up after them.

Start with `worker_group` for the launcher's side and `worker_process` for a worker's. `protocol` lists the messages
between the two, and `supervision` has what launchers share with the supervisors of hosts and trials.
`script` starts a user's script in a real Python.

This package knows no training loop and no plan. It may import `parallel` and all that lies below it.
"""
