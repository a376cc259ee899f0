"""The operating system of this machine: cores, memory, limits, locks and shared files."""
