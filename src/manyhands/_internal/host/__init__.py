"""Access to this machine's operating system: cores, memory, limits, locks and shared files."""
