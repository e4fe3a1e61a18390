"""What becomes of a job, in the format of a request to settle it."""

import math
import random
import traceback

from ._arguments import Duration, Json, _duration_text, _integer, _seconds

_MAX_REASON_BYTES = 1024
_MAX_BACKOFF = 300  # seconds, by default
_MAX_DELAY = 10 * 365 * 24 * 3600  # seconds; kvd rejects a settle with a longer one, which would end the worker


class Snooze(Exception):
    """A handler raises or returns it to run its job again after the delay, without using up an attempt."""

    def __init__(self, delay: Duration) -> None:
        super().__init__(delay)
        self._delay = _duration_text("delay", min(_seconds("delay", delay), _MAX_DELAY))


class GiveUp(Exception):
    """A handler raises or returns it to make its job a dead letter, however many attempts are left."""


class _RetryPolicy:
    def __init__(self, max_attempts: int | None, backoff: Duration, max_backoff: Duration | None) -> None:
        self.max_attempts = None if max_attempts is None else _integer("max_attempts", max_attempts)
        self._backoff = _seconds("backoff", backoff)
        self._max = max(self._backoff, _MAX_BACKOFF) if max_backoff is None else _seconds("max_backoff", max_backoff)
        if math.isinf(min(self._backoff, self._max)):
            raise ValueError("backoff must be finite")

    def failure(self, attempts: int, reason: str, is_final: bool = False) -> Json:
        high = min(1.5 * self._backoff * 2 ** min(attempts - 1, 32), self._max)
        delay = _duration_text("backoff", random.uniform(high * 2 / 3, high))
        limit = 1 if is_final else self.max_attempts
        return {"outcome": "fail", "delay": delay, "reason": reason} | ({"max_attempts": limit} if limit else {})


_ACK: Json = {"outcome": "ack"}
_RELEASE: Json = {"outcome": "release"}


def _release(is_alone: bool) -> Json:
    """Returns the outcome that undoes a delivery."""
    return {**_RELEASE, "alone": True} if is_alone else _RELEASE


def _hidden_release(seconds: float) -> Json:
    """Returns the outcome that undoes a delivery, but leaves its job in flight for some time."""
    return {**_release(is_alone=True), "delay": _duration_text("delay", seconds)}


def _is_hidden_release(outcome: Json | None) -> bool:
    return outcome is not None and "alone" in outcome and "delay" in outcome


def _ungrouped(error: BaseException) -> BaseException:
    """A TaskGroup wraps even a single Snooze or GiveUp."""
    while len(members := _members(error)) == 1:
        error = members[0]
    return error


def _members(error: BaseException) -> tuple[BaseException, ...]:
    """Python 3.10 has no exception groups, but anyio and trio use a backport with the same name."""
    is_group = any(base.__name__ == "BaseExceptionGroup" for base in type(error).__mro__)
    return tuple(getattr(error, "exceptions")) if is_group else ()


def _describe(error: BaseException) -> str:
    """Returns the type and text of an error and of all that it wraps, as far as they fit into a reason."""
    texts: list[str] = []
    pending, seen, length = [error], set(), 0
    while pending and length < _MAX_REASON_BYTES:
        error = pending.pop()
        if id(error) in seen:
            continue
        seen.add(id(error))

        # Unlike str, this works even if the exception's __str__ fails.
        text = "".join(traceback.format_exception_only(type(error), error)).strip()
        if text not in texts:
            texts.append(text)
            length += len(text)
        cause = error.__cause__ if error.__suppress_context__ else error.__context__
        pending += [] if cause is None else [cause]
        pending += reversed(_members(error))
    return _cut_reason("; caused by ".join(texts))


def _cut_reason(reason: str) -> str:
    if not isinstance(reason, str):
        raise TypeError(f"reason must be a str, not {type(reason).__name__}")
    return reason.encode(errors="replace")[:_MAX_REASON_BYTES].decode(errors="ignore")
