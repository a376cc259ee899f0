"""A fake for torch's NCCL backend: gloo moves the bytes, under the rules of torch 2.16's ProcessGroupNCCL.

- It connects in its constructor, on ``device_id`` or else on the GPU whose index is its rank modulo their number.
  `OlderProcessGroupNCCL`, as in torch 2.11, takes no device and uses that of its first tensor.
- Tensors are dense, contiguous and on that GPU, which is the current one.
- Collectives and grouped messages share one stream; single messages have one for each pair of ranks. A stream does one
  thing after the other, and a send ends only when it is received (NCCL's buffers hide that for small messages).
- Tags are ignored, and a receive names its sender.
- A group of messages returns one work, or None if it is empty.
- The watchdog ends the process if a work is still waited for at the backend's own deadline.
"""

import os
import queue
import threading
import time
from datetime import timedelta

import torch
import torch.distributed as dist

#: How the backends of this process have ended: "shutdown" or "abort".
ENDINGS = []
#: The deadline of the fake itself, beyond those of the tests.
LIMIT = timedelta(seconds=40)


class Work:
    def __init__(self, watchdog):
        self.over, self.error = threading.Event(), None
        self._aborts_at = time.monotonic() + watchdog.total_seconds()

    def is_completed(self):
        return self._ends_within(0.001)  # the stream's thread needs the interpreter's lock, as a GPU would not

    def wait(self, timeout=LIMIT):
        if not self._ends_within(timeout.total_seconds()):
            raise RuntimeError("Work timed out in blocking wait")
        if self.error is not None:
            raise self.error
        return True

    def _ends_within(self, seconds):
        if not self.over.wait(seconds) and time.monotonic() > self._aborts_at:
            os._exit(134)  # SIGABRT's status, without a core file
        return self.over.is_set()


class ProcessGroupNCCL:
    class Options:
        _timeout = timedelta(minutes=10)

    def __init__(self, store, rank, size, options, device_id=None):
        self._device = torch.device("cuda", rank % torch.cuda.device_count()) if device_id is None else device_id
        gloo = dist.ProcessGroupGloo
        own = gloo._Options()
        own._devices, own._timeout = [gloo.create_device(hostname="127.0.0.1")], LIMIT
        self._gloo = gloo(dist.PrefixStore("stand-in", store), rank, size, own)
        self.options, self._group, self._streams = options, None, {}

    def allreduce(self, tensors):
        self._check(tensors)
        return self._on("group", lambda: [self._gloo.allreduce(tensors)])

    def broadcast(self, tensors, options):
        self._check(tensors)
        return self._on("group", lambda: [self._gloo.broadcast(tensors, options)])

    def barrier(self):
        return self._on("group", lambda: [self._gloo.barrier()])

    def send(self, tensors, peer, tag):
        return self._message(self._gloo.send, tensors, peer)

    def recv(self, tensors, peer, tag):
        return self._message(self._gloo.recv, tensors, peer)

    def recv_anysource(self, tensors, tag):
        raise RuntimeError("ProcessGroupNCCL does not support recvAnysource")

    def _start_coalescing(self):
        self._group = []

    def _end_coalescing(self):
        starts, self._group = self._group, None
        return self._on("group", lambda: [start() for start in starts]) if starts else None

    def abort(self):
        self._gloo.abort()
        self._end("abort")

    def shutdown(self):
        self._end("shutdown")

    def _check(self, tensors):
        (x,) = tensors
        if x.device != torch.device("cuda", torch.cuda.current_device()) or x.is_sparse:
            raise ValueError(f"Tensors must be CUDA and dense, and on this rank's GPU; this one is on {x.device}")
        if not x.is_contiguous():
            raise ValueError("Tensors must be contiguous")
        self._device = self._device or x.device
        if x.device != self._device:
            raise RuntimeError(f"This backend is bound to device {self._device}, but got a tensor on {x.device}")

    def _end(self, how):
        ENDINGS.append(how)
        for stream in self._streams.values():
            stream.put(None)

    def _message(self, start, tensors, peer):
        self._check(tensors)
        if self._group is None:
            return self._on(peer, lambda: [start(tensors, peer, 0)])
        self._group.append(lambda: start(tensors, peer, 1))
        return None

    def _on(self, stream, start):
        if stream not in self._streams:
            self._streams[stream] = queue.SimpleQueue()
            threading.Thread(target=_run, args=(self._streams[stream],), daemon=True).start()
        work = Work(self.options._timeout)
        self._streams[stream].put((start, work))
        return work


class OlderProcessGroupNCCL(ProcessGroupNCCL):
    def __init__(self, store, rank, size, options):
        super().__init__(store, rank, size, options)
        self._device = None


def _run(stream):
    for start, work in iter(stream.get, None):
        try:
            for part in start():
                part.wait()
        except RuntimeError as e:
            work.error = e
        work.over.set()


def install():
    """Replace torch's backend, for the rest of this process."""
    dist.ProcessGroupNCCL = dist.ProcessGroupNCCL2 = ProcessGroupNCCL
    dist.is_nccl_available = lambda: True
