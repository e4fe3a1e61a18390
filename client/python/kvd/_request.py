"""A request of the HTTP API, which its attempts share."""

import math
import time
from typing import Any

from ._arguments import Json, _duration_text, _query, _seconds
from ._idempotency import _Key

_LARGE_BODY = 1 << 16  # bytes; a smaller body takes less than REQUEST_TIMEOUT on a link of 128 kbit/s


class _Request:
    """All attempts of a write share an idempotency key, so it is applied at most once."""

    def __init__(self, method: str, path: str, body: bytes | None = None, /, **params: Any) -> None:
        wait = params.pop("wait", None)
        self.method = method
        self.path = path
        self.body = body
        self.grants_lease = params.get("ttl") is not None
        self.is_write = method != "GET"
        self.is_renewal = False
        self.is_probe = path in ("/livez", "/readyz")
        self.is_patient = False  # an attempt may take the rest of the call's time, as long as its node is alive
        self.needs_own_connection = False
        self.ends_outage = True  # its success shows that the cluster is available
        self.headers: dict[str, str] = {}
        self.fences: list[str] = []  # of the scopes around a write
        self.key: _Key | None = None
        self.was_sent = False  # an attempt of this write may have been applied
        self.attempts = 0
        self.status = 0  # of the latest response
        self.cluster: str | None = None  # from the latest response
        self.next_key: str | None = None  # from the latest response
        # Once its next key is in use, kvd forgets the result of a write. It is kept here, and is empty after an error.
        self.result: Json | None = None
        self._has_timeout = params.get("timeout") is not None
        self._wait_until = None if wait is None else time.monotonic() + _seconds("wait", wait)
        self._target = f"{path if path.startswith('/') else '/v1/' + path}?{_query(params)}"
        if body and len(body) > _LARGE_BODY:
            self.slow()

    def repeatable(self) -> "_Request":
        """Saves the cost of an idempotency key, for a request that does no harm if it is applied twice."""
        self.is_write = False
        return self

    def renewal(self) -> "_Request":
        """Marks a request that changes no key, and must not wait for the start of a watch."""
        self.is_renewal = True
        return self.repeatable()

    def patient(self) -> "_Request":
        self.is_patient = True
        return self

    def slow(self) -> "_Request":
        """Marks a request whose duration grows with the data, or that has timed out before.

        It avoids the idle connections. If a firewall had dropped one, that would look like a node that is still busy.
        """
        self.needs_own_connection = True
        return self.patient()

    def wait_left(self) -> float:
        return 0 if self._wait_until is None else max(self._wait_until - time.monotonic(), 0)

    def end_wait(self) -> None:
        if self._wait_until is not None:
            self._wait_until = -math.inf

    def needs_key(self) -> bool:
        """A key that has aged before its first use is replaced."""
        return self.is_write and not self.was_sent and not (self.key and self.key.requested.is_recent())

    def target(self, timeout: float) -> str:
        """A timeout of 0 leaves the node's default of 10 s, which includes the upload."""
        target = self._target
        if self.fences:
            target += "&" + _query({"fence": self.fences})
        if self._wait_until is not None:
            target += f"&wait={_duration_text('wait', self.wait_left())}"
        if timeout and not self._has_timeout:
            target += f"&timeout={_duration_text('timeout', timeout)}"
        return target
