"""`manyhands accelerate`, which runs an unedited script with `mh.accelerate()`.

launcher    checks the request, and replaces this process by ``python script.py``
startup     the hook in that interpreter, which waits for torch and reports at exit
tracebacks  keeps the engine out of the tracebacks of uncaught errors
"""
