"""The errors of calls and of their attempts."""

import ipaddress
import json
import re
import ssl
import time
from contextlib import suppress
from email.utils import parsedate_to_datetime
from typing import Any

from ._results import _key_of

# After these, a call that can be repeated may succeed later.
_TRANSIENT = ("unavailable", "outcome_unknown", "request_expired")
_THROTTLED = (408, 429)  # temporary rejections by a proxy
_MAX_RETRY_AFTER = 60  # seconds


class Error(Exception):
    """A failed request.

    If the reason is "outcome_unknown" or "request_expired", a write may have been applied. With "answer_lost", it was.
    """

    status: int | None = None  # of the HTTP response, if the error is one
    _retry_at = 0.0  # on the monotonic clock, from the header Retry-After

    def __init__(self, reason: str, message: str, retryable: bool = False, *, key: str | None = None) -> None:
        super().__init__(f"{reason}: {message}")
        self.reason = reason
        self.retryable = retryable and reason != "answer_lost"  # the write was applied
        self.key = key  # the counter that is out of bounds, or a key on which a transaction has conflicted
        self._message = message

    def __reduce__(self) -> tuple[Any, ...]:
        """Lets a process pool return the error. By default, unpickling would call __init__ with one argument."""
        return type(self), (self.reason, self._message), self.__dict__


class _NotSent(Error):
    """An attempt that failed before a node could read the request."""


class _Misdirected(_NotSent):
    """An attempt that has reached a node of another cluster, or one that has not joined yet."""


class _TimedOut(Error):
    """An attempt that has run out of time."""


class _Silent(Error):
    """An attempt that ends before a proxy would give up on it. A retry on the same node continues its wait."""


class _Inconclusive(Error):
    """A failure that says nothing about earlier attempts, such as an expired token or a quota that has just filled."""


class _Refused(_NotSent, _Inconclusive):
    """An attempt that the client has not made, because it would be unsafe."""


class _Fenced(Error):
    """A write that the client has not sent, because it is in the scope of a lock that is gone."""


class _Dismissed(Error):
    """A request for a latch that has to be repeated. It keeps its place if it passes its age as the parameter since."""

    since = 0


def _canceled() -> Error:
    return Error("canceled", "the call was canceled")


def _explain_old_node(error: Error) -> None:
    """Raises a clearer error if a node of 1.5 has rejected a prefix or a limit. Only its message shows that."""
    if error.reason == "not_found" and "unknown endpoint /v1/queue-sets/" in error._message:
        raise Error("unsupported", "the node cannot serve the queues under a prefix: upgrade the cluster") from error
    if error.reason == "invalid" and 'no parameter "max_in_flight"' in error._message:
        raise Error("unsupported", "the node cannot limit the jobs in flight: upgrade the cluster") from error


def _connection_error(address: str, cause: Exception, connected: bool) -> Error:
    # With TLS 1.3, the client learns only after its request that the node has rejected the handshake.
    rejected = isinstance(cause, ssl.SSLError) and re.search("ALERT_.*(CERTIFICATE|UNKNOWN_CA)", str(cause))
    if rejected or not connected:
        return _NotSent("unavailable", f"cannot connect to {address}: {cause}", True)
    return Error("network", f"{address}: {cause}", True)


def _require_loopback(address: str, peer: str) -> None:
    """Fails if a connection without TLS leaves this host. peer is the IP address that it has reached."""
    if not ipaddress.ip_address(peer.removeprefix("::ffff:")).is_loopback:
        raise _Refused(
            "token_in_clear",
            f"tokens are sent only over TLS or loopback: use https://{address.rpartition('@')[2]}, "
            "or pass allow_token_in_clear=True if a service mesh encrypts the connection",
        )


def _response_error(status: int, body: bytes, retry_after: str | None) -> Error:
    error = _parse_error(status, body)
    error.status = status
    if status in _THROTTLED:
        error._retry_at = time.monotonic() + min(_retry_delay(retry_after or ""), _MAX_RETRY_AFTER)
    return error


def _retry_delay(header: str) -> float:
    """Parses Retry-After, which is a number of seconds or a date. An invalid one counts as absent."""
    if re.fullmatch("[0-9]{1,9}", header.strip()):
        return int(header)
    with suppress(ValueError, OverflowError):
        return parsedate_to_datetime(header).timestamp() - time.time()
    return 0


def _parse_error(status: int, body: bytes) -> Error:
    text = body.decode(errors="replace")
    try:
        error = dict(json.loads(text)["error"])
    except (ValueError, KeyError, TypeError):  # a proxy has its own format
        error = {}

    reason, message = error.get("reason", "http"), error.get("message", f"status {status}: {text}".strip(": \r\n"))
    if reason == "dismissed" and "revision" in error:
        dismissal = _Dismissed(reason, message)
        dismissal.since = error["revision"]
        return dismissal
    if status == 421 and reason == "other_cluster":
        return _Misdirected("unavailable", message, True)
    if status in (*_THROTTLED, 502, 503, 504):
        return Error(reason, message, True)
    if reason == "http" or status in (401, 403, 500, 507):
        return _Inconclusive(reason, message)
    return Error(reason, message, key=_key_of(error) if error.get("key") or error.get("key_base64") else None)
