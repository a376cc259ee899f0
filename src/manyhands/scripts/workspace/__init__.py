"""A script's own view of the user's files, for the trials of a sweep and for dry runs.

The operating system keeps the writes apart, whatever program makes them. There are three levels of protection:

    overlay    The script sees the real paths. Its writes go to the view, and all other disks are read-only.
    landlock   The script works in a copy, with links to what is too large. The kernel rejects writes to originals.
    none       The same copy, but only Python's writes to originals are rejected.

At each level the view is a folder that repeats absolute paths below a root, and ends up holding what was written.

plan         chooses the level, and builds and enters a workspace; start reading here
snapshot     the project's code and small files, as they were at the start
places       which paths are the script's own, and which it writes in place; `paths` looks that up
overlay      the mounts of the first level
copies       the view of the other two, in which `landlock` and `seccomp` restrict the script
audit        runs in the script's Pythons: logs what they open, and copies a linked file before they write it
written      reduces a view to what the script has written
libc         the system calls that Python lacks
discarding   starts the Python of a dry run in a workspace
"""
