"""Download one file over HTTPS, with limits for size and time, and verify it before it appears under its name."""

from __future__ import annotations

import contextlib
import http.client
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import IO, Any

from manyhands._internal.files import atomic_path

_CHUNK_B = 1 << 18


class _HttpsOnlyRedirectHandler(urllib.request.HTTPRedirectHandler):
    def redirect_request(self, req: Any, fp: IO[bytes], code: int, msg: str, headers: Any, newurl: str) -> Any:
        if not newurl.startswith("https://"):
            raise OSError(f"{req.full_url} redirects to {newurl}, which is not HTTPS")
        return super().redirect_request(req, fp, code, msg, headers, newurl)


def _open_url(url: str, timeout_s: float) -> Any:
    if not url.startswith("https://"):
        raise OSError(f"{url} is not HTTPS")
    return urllib.request.build_opener(_HttpsOnlyRedirectHandler).open(url, timeout=timeout_s)


def fetch(
    url: str,
    to: Path,
    *,
    cap_B: int,
    check: Callable[[bytes], object],
    timeout_s: float = 4.0,
    deadline_s: float = 120.0,
) -> None:
    """Download ``url`` to the file ``to``, completely or not at all. Raises `OSError`, or what ``check`` raises.

    ``timeout_s`` limits each wait for the network and ``deadline_s`` the whole download; more than ``cap_B`` bytes are
    an error.
    """
    deadline = time.monotonic() + deadline_s
    chunks: list[bytes] = []
    try:
        with contextlib.closing(_open_url(url, timeout_s)) as response:
            while chunk := response.read(_CHUNK_B):
                chunks.append(chunk)
                if sum(map(len, chunks)) > cap_B:
                    raise OSError(f"{url} sends more than {cap_B:,} bytes")
                if time.monotonic() > deadline:
                    raise TimeoutError(f"{url} took longer than {deadline_s:.0f} s")
    except http.client.HTTPException as e:  # incomplete, or not HTTP; this is not an OSError
        raise OSError(f"{url}: {type(e).__name__}") from e
    content = b"".join(chunks)
    check(content)
    to.parent.mkdir(parents=True, exist_ok=True)
    with atomic_path(to) as new_path:
        new_path.write_bytes(content)
