"""Explains why a transaction has run out of time: a key on which it kept conflicting, or a slow function."""

import time
from collections.abc import Sequence
from contextlib import suppress

from ._arguments import Json, _is_binary, _key_bytes
from ._errors import Error
from ._keys import _txn_body
from ._request import _Request
from ._results import _key_of
from ._transport import _Transport

_MAX_KEY_IN_ERROR = 64  # characters


class _Attempts:
    """What the attempts of one transaction have spent its time on."""

    def __init__(self, transport: _Transport) -> None:
        self._transport = transport
        self._timeout = transport.deadline - time.monotonic()
        self._started = self._returned = 0.0
        self._failure: Exception | None = None
        self._compares: Sequence[Json] = ()
        self.conflicts = 0

    def note_run(self, started: float, returned: float, failure: Exception | None = None) -> None:
        self._started, self._returned, self._failure = started, returned, failure

    def note_conflict(self, compares: Sequence[Json]) -> None:
        self.conflicts += 1
        self._compares = compares

    def has_run_past_deadline(self) -> bool:
        return self._returned >= self._transport.deadline

    async def late_run_error(self) -> Error:
        # If the function has had most of the time, earlier conflicts are not to blame.
        if self.conflicts and self._transport.deadline - self._started <= self._timeout / 2:
            return await self.conflict_error("unavailable")
        conflicts, key = await self._describe_conflicts()
        message = (
            f"the transaction was too slow: its function ran for {self._returned - self._started:.1f} s, "
            f"and the timeout is {self._timeout:.1f} s{f' (after {conflicts})' if self.conflicts else ''}"
        )
        return self._error("unavailable", message, key)

    async def conflict_error(self, reason: str = "conflict") -> Error:
        conflicts, key = await self._describe_conflicts()
        message = f"{conflicts}, and the function last ran for {self._returned - self._started:.1f} s"
        return self._error(reason, message, key)

    def _error(self, reason: str, message: str, key: str | None) -> Error:
        failure = f" (the function failed: {self._failure})" if self._failure else ""
        return Error(reason, f"{message}; nothing was written{failure}", key=key)

    async def _describe_conflicts(self) -> tuple[str, str | None]:
        found = await self._find_conflict()
        key = _key_of(found) if "key" in found or "key_base64" in found else None
        on_key = f" on key {_quote_key(key)}" if key else ""
        of_job = f" of job {found['job']!r}" if "job" in found else ""
        attempts = "1 attempt" if self.conflicts == 1 else f"{self.conflicts} attempts"
        return f"{attempts} conflicted with other writers{on_key}{of_job}", key

    async def _find_conflict(self) -> Json:
        """A failed commit does not say which comparison has failed, because most conflicts end in a retry."""
        if len(self._compares) == 1 and "key" in self._compares[0]:
            return self._compares[0]
        if self._compares and not self._transport.canceled:
            request = _Request("POST", "conflicts", _txn_body((), self._compares, ())).repeatable()
            with suppress(Error):  # the nodes of 1.5 lack the route, and the conflict matters more than its key
                return await self._transport.for_cleanup().send(request)
        return {}


def _quote_key(key: str) -> str:
    shown = key[:_MAX_KEY_IN_ERROR] + ("..." if len(key) > _MAX_KEY_IN_ERROR else "")
    return repr(_key_bytes("key", shown) if _is_binary(shown) else shown)
