"""How each command starts a user's script, and learns how it has ended.

launcher         checks the request, and starts ``python script.py`` or the command
record           what the command asks of the script's Python
startup          the ``sitecustomize`` of each interpreter, which loads the hook
hook             reads the record, waits for torch and reports at exit
script_end       tells a worker's job how its script has ended
exit_status      turns that into a status and a description
rank_notes       lets a rank tell the command why it has failed
data_parallel    notices DistributedDataParallel
compiler_import  keeps torch's compiler from loading until something uses it
selftest         tries the engine and its patches on an untested release of torch
children         lets child processes publish their reports, and share the cores
reports          joins those reports
tracebacks       keeps the engine out of the tracebacks of uncaught errors
"""
