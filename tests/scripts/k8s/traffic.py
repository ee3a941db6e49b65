"""Requests through Kong."""

import http.client
import threading
import time
from types import TracebackType
from typing import Self

from commands import check, say

# A service that needs no other server: the Status API of the Kong that got the request.
SERVICE = {"name": "demo", "url": "http://127.0.0.1:8100/status"}
ROUTE = {"name": "demo", "paths": ["/demo"]}
HEADER = "X-hello"

_PAUSE = 0.1
_MOST_REQUESTS = 20_000


def ask(address: str) -> tuple[int, str | None]:
    """The status of the route, and the version that the plugin wrote into its header."""
    connection = http.client.HTTPConnection(address, timeout=30)
    try:
        connection.request("GET", "/demo")
        response = connection.getresponse()
        response.read()
        return response.status, response.getheader(HEADER)
    finally:
        connection.close()


class Traffic:
    """Sends requests while its block runs. Each must get one of `statuses`."""

    def __init__(self, address: str, statuses: tuple[int, ...] = (200,)) -> None:
        self._address = address
        self._statuses = statuses
        self._sent = 0
        self._failures: list[str] = []
        self._end = threading.Event()
        self._thread = threading.Thread(target=self._send, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._end.set()
        self._thread.join()
        if error is None:
            check(not self._failures, f"{len(self._failures)} of {self._sent} requests failed: {self._failures[:10]}")
            say(f"  {self._sent} requests, none lost")

    def _send(self) -> None:
        while self._sent < _MOST_REQUESTS and not self._end.wait(_PAUSE):
            self._sent += 1
            try:
                status, _ = ask(self._address)
                failure = "" if status in self._statuses else f"status {status}"
            except (OSError, http.client.HTTPException) as error:
                failure = repr(error)
            if failure:
                self._failures.append(f"{time.strftime('%H:%M:%S')} {failure}")
