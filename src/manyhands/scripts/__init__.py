"""Runs a user's own script on several workers, or many times.

user_loop/   `mh.join`, and the commands ``run``, ``check``, ``advise`` and ``accelerate --compare``
sweeps/      the command ``sweep``

This package may import `api` and all that lies below it.
"""
