"""The attempts of a write, which obtain, use and pass on idempotency keys."""

from collections.abc import Awaitable, Callable

from ._arguments import Json
from ._errors import Error, _NotSent
from ._idempotency import _Key, _KeyStack, _Stamp
from ._request import _Request

_Send = Callable[[_Request], Awaitable[Json]]  # makes one attempt


def _new_key_request() -> _Request:
    request = _Request("POST", "idempotency-keys").repeatable()
    request.ends_outage = False  # a node issues keys even without a quorum
    return request


async def _request_key(request: _Request, send: _Send) -> _Key:
    requested = _Stamp()
    try:
        response = await send(request)
    except Error as error:
        # The node's reason would look like the result of the write.
        if request.status in (404, 409) and not error.retryable:
            raise _no_keys(str(error)) from error
        raise
    if not response.get("key"):
        raise _no_keys("the response has none")
    return _Key(response["key"], requested)


def _no_keys(cause: str) -> Error:
    advice = "check that it is a node of kvd, and that its upgrade is complete"
    return Error("unsupported", f"the endpoint issues no idempotency keys: {advice} ({cause})")


async def _attempt_write(keys: _KeyStack, request: _Request, key: _Key, send: _Send) -> Json:
    requested, is_resend = _Stamp(), request.was_sent

    def finish(result: Json) -> None:
        # If the call continues on both sides of a fork, both get the same next key.
        if request.next_key and request.status < 500 and key.requested.process == requested.process:
            request.result = result
            keys.add(_Key(request.next_key, requested))

    request.headers["Idempotency-Key"] = key.text
    if is_resend:
        request.headers["Idempotency-Retry"] = "1"
    request.was_sent = True
    try:
        result = await send(request)
    except Error as error:
        is_key_invalid = error.reason == "idempotency_key_invalid"
        if is_key_invalid or error.reason == "request_expired":
            keys.clear()
        elif not error.retryable and error.reason != "http":  # a truncated error has that reason too
            finish({})

        if is_key_invalid and is_resend:
            raise Error("outcome_unknown", f"a retry failed: {error}") from error
        if is_key_invalid or isinstance(error, _NotSent):
            request.was_sent = is_resend
        raise
    finish(result)
    return result
