"""`manyhands accelerate`: run a script with `mh.accelerate()` added to it, through `launch.script`.

compare   ``--compare``, which runs it with and without the engine
"""
