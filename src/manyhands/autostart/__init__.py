"""`manyhands accelerate`, which runs an unedited script or command with `mh.accelerate()`.

launcher         checks the request, and starts ``python script.py`` or the command
startup          the hook in each interpreter, which waits for torch and reports at exit
compiler_import  keeps torch's compiler from loading until something uses it
trial            the self-test, which tries the engine and its patches on an untested release of torch
children         lets child processes share the cores, and publish their reports
reports          joins those reports
tracebacks       keeps the engine out of the tracebacks of uncaught errors
"""
