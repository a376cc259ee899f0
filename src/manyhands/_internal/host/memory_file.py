"""Anonymous files, which processes share by file descriptor and which vanish when the last descriptor is closed."""

import os
import tempfile

from manyhands._internal.host import pages


def find_memfd_error() -> str | None:
    """Return why ``memfd_create`` does not work here, or None. A sandbox may forbid it, so it is tried."""
    try:
        os.close(pages.create_memory_file("manyhands-trial"))
    except AttributeError:
        return "this system has no memfd_create"
    except OSError as e:
        return f"this system forbids memfd_create ({e.strerror})"
    return None


def create(label: str) -> int:
    """Create an anonymous file, in memory if possible, else in the temporary directory; return its descriptor."""
    if find_memfd_error() is None:
        return pages.create_memory_file(label)
    with tempfile.TemporaryFile(prefix=label) as file:
        return os.dup(file.fileno())
