"""Passes frames between two tap devices after a delay, for kernels without netem.

    python delay_line.py TAP TAP MILLISECONDS

It shares the cores with the hosts whose speed is measured, so it sleeps until a frame arrives or is due.
"""

import collections
import fcntl
import os
import select
import struct
import sys
import time

TUNSETIFF, IFF_TAP, IFF_NO_PI = 0x400454CA, 0x0002, 0x1000
LARGEST_FRAME_B = 2**16


def attach(name):
    """Return a non-blocking descriptor for the frames of an existing tap device."""
    tap = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(tap, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP | IFF_NO_PI))
    return tap


def forward(near, far, delay_s):
    """Write each frame from one tap to the other ``delay_s`` after it came, until this process is killed."""
    in_flight = collections.deque()  # of (due, tap, frame); one delay for all keeps them in order
    while True:
        timeout_s = max(in_flight[0][0] - time.monotonic(), 0) if in_flight else None
        for tap in select.select([near, far], [], [], timeout_s)[0]:
            in_flight.append((time.monotonic() + delay_s, far if tap == near else near, os.read(tap, LARGEST_FRAME_B)))
        while in_flight and in_flight[0][0] <= time.monotonic():
            os.write(*in_flight.popleft()[1:])


if __name__ == "__main__":
    forward(attach(sys.argv[1]), attach(sys.argv[2]), float(sys.argv[3]) / 1e3)
