"""The workers of this machine: start them, give them jobs, notice when one dies, leave nothing behind.

team              `team(transport, size)`, by which all workers are started
failure_reports   reports a worker that fails or dies, and finds which failure was the cause
interruption      Ctrl-C and SIGTERM: a run ends early, at a step on which its workers agree
member            a worker process: jobs from its launcher, results back; under MPI it starts in `mpi_rank`
process_team      the launcher's side of worker processes; `forked` starts them by a fork server, `mpiexec` by MPI
in_process        workers that are this process or threads of it
protocol          what the launcher and its workers send each other; `messages` encodes it as bytes
belongings        sends live objects to a worker when it starts; `moved_objects` from a worker to its successor
join_requests     how `manyhands join` asks a run for one more worker
fork_server       the server that workers are forked from, and what it has `preloaded`
"""
