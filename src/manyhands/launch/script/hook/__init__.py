"""What runs in each Python of a command, before its script and at its exit. `startup.sitecustomize` loads it.

variables  the `StartRecord` in the environment
process    does what that asks for: as a rule, to call `mh.accelerate()` once torch is imported
imports    notices imports, and keeps the script's modules apart from ours
role       calls a function just before the script's first line
report     delivers the report at exit

It runs in the script's child processes too, whose Python may be another one, with or without manyhands. So these
modules keep to Python 3.8, and import each other by relative names.

Until torch is imported they load no library, since the script may yet set their variables or have modules of the same
names. Nor do they load one after Ctrl-C: defining a named tuple at exit makes Python forget to end by SIGINT.
"""
