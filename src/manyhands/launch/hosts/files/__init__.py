"""The files of a command with ``--hosts``.

All hosts start from one snapshot of the user's files. Each write makes a version that knows from which others it
descends. Machines offer each other their versions and take the newest; one that it does not descend from is kept too.

names, versions   the kinds of files, and which version is the newest
contents          checksums, and the folder in which files wait until all have arrived
tree              the versions on one disk; `entries` lists its files, and those that need a look
command           the supervisor's side; start reading here. It uses `snapshot`, `start` and `results`
barrier, access   a rank's side; `originals` gives a restarted rank the code that the command began with

An agent's side is `remote.working_folder`, with `remote.peers` for the traffic between hosts. rsync would not do: it
knows no descent, and hosts have no ssh keys for each other.
"""
