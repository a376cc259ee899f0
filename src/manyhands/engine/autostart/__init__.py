"""How each command starts a user's script, and `manyhands accelerate`, which only adds `mh.accelerate()` to it.

launcher         checks the request, and starts ``python script.py`` or the command
record           what the command asks of the script's Python
startup          the hook in each interpreter, which reads that, waits for torch and reports at exit
workspace        keeps what a trial or a dry run writes apart from the user's files
script_end       tells a worker's job how its script has ended
data_parallel    notices DistributedDataParallel
compiler_import  keeps torch's compiler from loading until something uses it
selftest         tries the engine and its patches on an untested release of torch
children         lets child processes publish their reports, and share the cores
reports          joins those reports
tracebacks       keeps the engine out of the tracebacks of uncaught errors
"""
