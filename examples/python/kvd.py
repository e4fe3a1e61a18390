"""A client for kvd's HTTP API. It needs Python 3.10 and no packages. Install it with pip, or copy this file."""

import base64
import http.client
import json
import math
import os
import random
import re
import selectors
import ssl
import threading
import time
import uuid
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any, Literal, TypedDict, cast
from urllib.parse import quote, urlencode, urlsplit

REQUEST_TIMEOUT: float = 5  # seconds per attempt, in addition to any wait
RETRY_TIMEOUT: float = 45  # seconds, in addition to any wait; kvd honors an idempotency key for at least a minute

_MAX_IDLE_CONNECTIONS = 16  # per endpoint
_MAX_IDLE_TIME = 60  # seconds; kvd closes an idle connection after two minutes

# Fractions of a lock's TTL.
_RENEW_AFTER = 1 / 3
_RENEWAL_TIMEOUT = 1 / 5  # per attempt, so that an unreachable node leaves time to try others
_LOST_AFTER = 0.9  # the rest allows for clock drift, and for the holder to stop

Json = Mapping[str, Any]


class Error(Exception):
    """A failed request.

    If the reason is "outcome_unknown" or "request_expired", a write may have been applied. With "answer_lost", it was.
    """

    def __init__(self, reason: str, message: str, retryable: bool = False) -> None:
        super().__init__(f"{reason}: {message}")
        self.reason = reason
        self.retryable = retryable and reason != "answer_lost"  # the write was applied
        self._message = message

    def __reduce__(self) -> tuple[Any, ...]:
        """Lets a process pool return the error. By default, unpickling would call __init__ with one argument."""
        return type(self), (self.reason, self._message), self.__dict__


class _NotSent(Error):
    """An attempt that failed before a node could read the request."""


class _Inconclusive(Error):
    """A rejection that says nothing about earlier attempts, such as one for a token that has just expired."""


@dataclass(frozen=True)
class KeyValue:
    key: str
    value: bytes
    revision: int


@dataclass(frozen=True)
class Listing:
    kvs: list[KeyValue]
    revision: int  # pass it to watch to get every later change


@dataclass(frozen=True)
class Message:
    id: str
    value: bytes
    attempts: int


class Lock(TypedDict):
    lock: str
    token: int
    lease: str


class TxnResult(TypedDict):
    succeeded: bool
    revision: int
    results: list[Json]


class HeldLock:
    """A lock that Client.hold renews. Pass its attribute lock as a fence to Client.txn."""

    def __init__(self, lock: Lock, deadline: float) -> None:
        self.lock = lock
        self._changed = threading.Condition()  # guards _deadline; reentrant
        self._deadline = deadline

    @property
    def lost(self) -> bool:
        """Turns true before the lock can expire, and then stays true. It is also true after the release."""
        return self._time_left() <= 0

    def wait_lost(self, timeout: float = math.inf) -> bool:
        """Blocks until the lock is lost, or for at most timeout seconds. Returns whether it is lost."""
        end = time.monotonic() + timeout
        with self._changed:
            while (left := min(self._deadline, end) - time.monotonic()) > 0:
                self._changed.wait(left)
        return self.lost

    def _time_left(self) -> float:
        with self._changed:
            return self._deadline - time.monotonic()

    def _set_deadline(self, deadline: float) -> None:
        with self._changed:
            if not self.lost:
                self._deadline = deadline
                self._changed.notify_all()


class Client:
    """Threads can share a client. All durations are in seconds."""

    def __init__(self, endpoints: Sequence[str], token: str = "", tls: ssl.SSLContext | None = None) -> None:
        if not endpoints or any(urlsplit(endpoint).scheme not in ("http", "https") for endpoint in endpoints):
            raise ValueError("endpoints must be URLs, such as http://127.0.0.1:7402")
        token = token.strip()
        if not re.fullmatch("[ -~]*", token):
            raise ValueError("the token must be one line of ASCII text")

        self._pools = [_Pool(endpoint, tls) for endpoint in endpoints]
        self._current = 0
        self._headers = {"Accept": "application/json"} | ({"Authorization": f"Bearer {token}"} if token else {})

    def close(self) -> None:
        """Closes the idle connections. A later request opens a new one."""
        for pool in self._pools:
            pool.close()

    def get(self, key: str) -> KeyValue | None:
        try:
            return _key_value(self.request("GET", "keys", key=key))
        except Error as error:
            if error.reason == "not_found":
                return None
            raise

    def list(self, prefix: str) -> Listing:
        """Returns all keys with a prefix in order, from one snapshot."""
        page = self.request("GET", "keys", prefix=prefix)
        listing = Listing([_key_value(kv) for kv in page["kvs"]], page["revision"])
        while token := page.get("next_token"):
            page = self.request("GET", "keys", prefix=prefix, token=token)
            listing.kvs.extend(_key_value(kv) for kv in page["kvs"])
        return listing

    def put(self, key: str, value: bytes, ttl: float | None = None) -> int:
        """Returns the revision of the write."""
        return int(self.request("PUT", "keys", value, key=key, ttl=ttl)["revision"])

    def compare_and_swap(self, key: str, value: bytes, revision: int, ttl: float | None = None) -> int | None:
        """Writes a key only if it has this revision, where 0 means absent. Returns the new revision, or else None."""
        condition = {"If-None-Match": "*"} if revision == 0 else {"If-Match": f'"{revision:d}"'}
        try:
            return int(self._retry(_Request("PUT", "keys", {"key": key, "ttl": ttl}, value, condition))["revision"])
        except Error as error:
            if error.reason == "condition_failed":
                return None
            raise

    def delete(self, key: str) -> bool:
        return bool(self.request("DELETE", "keys", key=key)["deleted"])

    def increment(self, key: str, delta: int = 1) -> int:
        return int(self.request("POST", "keys", key=key, add=delta)["number"])

    def txn(self, then: Sequence[Json], compares: Sequence[Json] = (), fences: Sequence[Lock] = ()) -> TxnResult:
        body = {"if": compares, "then": then, "fences": [{"lock": f["lock"], "token": f["token"]} for f in fences]}
        return cast(TxnResult, self.request("POST", "txn", json.dumps(body).encode()))

    def lock(self, name: str, ttl: float, wait: float = 0) -> Lock:
        """The lock is lost unless it is renewed within ttl seconds."""
        return cast(Lock, self.request("POST", _path("locks", name), ttl=ttl, wait=wait))

    def renew(self, lock: Lock) -> None:
        self.request("POST", _path("leases", lock["lease"]))

    def unlock(self, lock: Lock) -> None:
        self.request("DELETE", _path("locks", lock["lock"]), token=lock["token"])

    @contextmanager
    def hold(self, name: str, ttl: float, wait: float = 0) -> Iterator[HeldLock]:
        """Acquires a lock, renews it in a thread, and releases it at the end of the with block.

        Stop working when HeldLock.lost turns true. The end of the block then raises an Error with reason "lock_lost".
        """
        started = time.monotonic()
        lock = self.lock(name, ttl, wait)
        if time.monotonic() - started > ttl * _RENEW_AFTER:
            # The TTL began at an unknown time during the wait. A renewal gives it a known start.
            started = self._renew(HeldLock(lock, time.monotonic() + ttl), ttl)

        held = HeldLock(lock, started + ttl * _LOST_AFTER)
        renewer = threading.Thread(target=self._keep_renewing, args=(held, ttl, started), daemon=True)
        renewer.start()
        try:
            if held.lost:
                raise _lock_lost(name)
            yield held
        finally:
            was_held = self._release(held, ttl)
            renewer.join()
        if not was_held:
            raise _lock_lost(name)

    def push(self, queue: str, value: bytes) -> None:
        self.request("POST", _path("queues", queue), value)

    def pop(self, queue: str, wait: float = 0) -> Message | None:
        found = self.request("POST", _path("queues", queue, "pop"), wait=wait)
        return Message(found["id"], base64.b64decode(found["value"]), found["attempts"]) if found else None

    def ack(self, queue: str, message: Message) -> None:
        self.request("DELETE", _path("queues", queue, message.id))

    def nack(self, queue: str, message: Message, delay: float | None = None) -> None:
        """Returns a message to its queue, which delivers it again after the delay."""
        self.request("POST", _path("queues", queue, message.id, "nack"), delay=delay)

    def watch(self, prefix: str, after: int) -> Iterator[tuple[Literal["put", "delete"], KeyValue]]:
        """Yields every change after a revision once, in order. Once connected, it retries until a permanent error."""
        node, was_sent, attempts = self._current, False, 0
        while True:
            attempts += 1
            request = _Request("GET", "watch", {"prefix": prefix, "revision": after + 1})
            try:
                with self._open(node, request, self._headers, REQUEST_TIMEOUT) as response:
                    was_sent = True
                    # Only the last event of a revision has an ID, so a partial revision is sent again.
                    pending = []
                    for fields in _server_sent_events(response):
                        data = json.loads(fields["data"])
                        if fields["event"] == "error":
                            raise Error(data["reason"], data["message"], True)  # a permanent one recurs as a status
                        if fields["event"] != "progress":
                            pending.append((data["type"], _key_value(data)))
                        if "id" in fields:
                            yield from pending
                            after, pending = int(fields["id"]), []
            except _NotSent:
                if not was_sent and attempts == len(self._pools):
                    raise
            except Error as error:
                was_sent = True
                if not error.retryable:
                    raise
            node = self._fail_over(node)
            _back_off(1)

    def request(self, method: str, path: str, body: bytes | None = None, **params: Any) -> Json:
        """Retries on other nodes. All attempts share an idempotency key, so a write is applied at most once."""
        return self._retry(_Request(method, path, params, body))

    def _retry(self, request: "_Request", timeout: float = math.inf, attempt_timeout: float = math.inf) -> Json:
        """The timeouts can only shorten the defaults."""
        is_write = request.method != "GET"
        headers = self._headers | ({"Idempotency-Key": str(uuid.uuid4())} if is_write else {})
        deadline = time.monotonic() + min(timeout, RETRY_TIMEOUT) + request.wait
        node, may_be_applied, attempts, unreachable = self._current, False, 0, 0

        while True:
            try:
                with self._open(node, request, headers, min(attempt_timeout, REQUEST_TIMEOUT)) as response:
                    return _read_json(response)
            except Error as error:
                if may_be_applied and isinstance(error, _Inconclusive):
                    raise Error("outcome_unknown", f"a retry failed: {error}") from error
                if not error.retryable:
                    raise

                node = self._fail_over(node)
                attempts += 1
                if isinstance(error, _NotSent):
                    unreachable += 1
                else:
                    unreachable = 0
                    may_be_applied = is_write

                # Only a retry can reveal the outcome of a write that was sent, so it waits for a node to return.
                if unreachable == len(self._pools) and not may_be_applied:
                    raise
                if may_be_applied or unreachable == 0:
                    _back_off(attempts - 1)
                if time.monotonic() > deadline:
                    raise Error("outcome_unknown" if may_be_applied else "unavailable", str(error)) from error

    def _fail_over(self, failed: int) -> int:
        """Returns the next node. Each request keeps its own position, so other threads cannot make it skip one."""
        node = (failed + 1) % len(self._pools)
        if self._current == failed:
            self._current = node
        return node

    @contextmanager
    def _open(
        self, node: int, request: "_Request", headers: dict[str, str], timeout: float
    ) -> Iterator[http.client.HTTPResponse]:
        """Makes one attempt. The connection is reused only if the caller reads the whole response."""
        target, pool = request.target(), self._pools[node]
        connection = pool.take(timeout)
        reusable = False
        try:
            connection.sock.settimeout(timeout + request.wait)
            # A node that rejects a large body or a certificate stops reading, but has sent the reason.
            with suppress(ConnectionError, ssl.SSLEOFError):
                connection.request(request.method, target, request.body, headers | (request.headers or {}))
            with connection.getresponse() as response:
                if response.status >= 300:
                    error = _response_error(response)
                    reusable = True
                    raise error
                yield response
                reusable = response.isclosed()
        except (OSError, http.client.HTTPException) as cause:
            # With TLS 1.3, the client learns only now that the node has rejected the handshake.
            if isinstance(cause, ssl.SSLError) and re.search("ALERT_.*(CERTIFICATE|UNKNOWN_CA)", str(cause)):
                raise pool.not_sent(cause) from cause
            raise Error("network", f"{pool.address}: {cause}", True) from cause
        finally:
            if reusable:
                pool.put_back(connection)
            else:
                connection.close()

    def _keep_renewing(self, held: HeldLock, ttl: float, renewed: float) -> None:
        while not held.wait_lost(renewed + ttl * _RENEW_AFTER - time.monotonic()):
            renewed = self._renew(held, ttl)
            held._set_deadline(renewed + ttl * _LOST_AFTER)

    def _renew(self, held: HeldLock, ttl: float) -> float:
        """Returns when the successful attempt began, which is before the TTL restarted, or -inf if the lock is lost."""
        request = _Request("POST", _path("leases", held.lock["lease"]), {})
        node = self._current
        while not held.lost:
            started = time.monotonic()
            try:
                with self._open(node, request, self._headers, min(ttl * _RENEWAL_TIMEOUT, REQUEST_TIMEOUT)) as response:
                    _read_json(response)
                return started
            except Error as error:
                if not error.retryable:
                    break
            node = self._fail_over(node)
            _back_off(1)
        return -math.inf

    def _release(self, held: HeldLock, ttl: float) -> bool:
        """Returns whether the lock was held until now. If the release fails, the lock expires instead."""
        time_left = held._time_left()
        held._set_deadline(-math.inf)
        request = _Request("DELETE", _path("locks", held.lock["lock"]), {"token": held.lock["token"]})
        try:
            self._retry(request, time_left, ttl * _RENEWAL_TIMEOUT)
        except Error as error:
            if error.reason == "not_held":
                return False
        return time_left > 0


@dataclass(frozen=True)
class _Request:
    method: str
    path: str
    params: Json
    body: bytes | None = None
    headers: dict[str, str] | None = None

    @property
    def wait(self) -> float:
        return float(self.params.get("wait") or 0)

    def target(self) -> str:
        params = {name: value for name, value in self.params.items() if value is not None}
        for name in ("ttl", "wait", "delay"):
            if isinstance(params.get(name), float):  # kvd accepts only whole numbers of seconds
                params[name] = f"{math.ceil(params[name] * 1000)}ms"
        return f"/v1/{self.path}?{urlencode(params)}"


class _Pool:
    """The idle connections to one node. It needs no lock, because the operations of a deque are atomic."""

    def __init__(self, endpoint: str, tls: ssl.SSLContext | None) -> None:
        self._idle: deque[tuple[http.client.HTTPConnection, float, int]] = deque()  # with its expiry and process ID
        self._endpoint = endpoint
        self._tls = tls
        self.address = urlsplit(endpoint).netloc

    def __reduce__(self) -> tuple[type["_Pool"], tuple[str, ssl.SSLContext | None]]:
        """Leaves out the connections, so that a client can be pickled for another process."""
        return _Pool, (self._endpoint, self._tls)

    def take(self, timeout: float) -> http.client.HTTPConnection:
        with suppress(IndexError):
            while True:
                connection, expiry, pid = self._idle.pop()
                # After a fork, the parent still uses the socket.
                if pid == os.getpid() and time.monotonic() < expiry and not _is_closed_by_peer(connection):
                    return connection
                connection.close()

        if urlsplit(self._endpoint).scheme == "https":
            connection = http.client.HTTPSConnection(self.address, timeout=timeout, context=self._tls)
        else:
            connection = http.client.HTTPConnection(self.address, timeout=timeout)
        try:
            connection.connect()
        except OSError as cause:
            connection.close()
            raise self.not_sent(cause) from cause
        return connection

    def put_back(self, connection: http.client.HTTPConnection) -> None:
        if connection.sock is None or len(self._idle) >= _MAX_IDLE_CONNECTIONS:
            connection.close()
        else:
            self._idle.append((connection, time.monotonic() + _MAX_IDLE_TIME, os.getpid()))

    def not_sent(self, cause: OSError) -> _NotSent:
        return _NotSent("unavailable", f"cannot connect to {self.address}: {cause}", True)

    def close(self) -> None:
        try:
            while True:
                self._idle.pop()[0].close()
        except IndexError:
            pass

    def __del__(self) -> None:
        self.close()


def _is_closed_by_peer(connection: http.client.HTTPConnection) -> bool:
    """An idle connection has nothing to read but its end."""
    with selectors.DefaultSelector() as selector:
        selector.register(connection.sock, selectors.EVENT_READ)
        return bool(selector.select(0))


def _back_off(attempt: int) -> None:
    time.sleep(random.uniform(0, min(0.05 * 2 ** min(attempt, 5), 1)))


def _lock_lost(name: str) -> Error:
    return Error("lock_lost", f"lock {name!r} was not renewed in time, or was released by another client")


def _read_json(response: http.client.HTTPResponse) -> Json:
    try:
        body = response.read()
        return {} if response.status == 204 else cast(Json, json.loads(body))
    except ValueError as cause:
        raise Error("network", f"the response is incomplete or not JSON: {cause}", True) from cause


def _response_error(response: http.client.HTTPResponse) -> Error:
    text = response.read().decode(errors="replace")
    error = json.loads(text)["error"] if text.startswith('{"error":{') else {}  # a proxy's errors are not JSON
    reason, message = error.get("reason", "http"), error.get("message", text)
    if 502 <= response.status <= 504:
        return Error(reason, message, True)
    if not error or response.status in (401, 403, 500):
        return _Inconclusive(reason, message)
    return Error(reason, message)


def _path(*segments: str) -> str:
    # Unescaped, "." and ".." would be relative paths.
    return "/".join("%2E" * len(s) if s in (".", "..") else quote(s, safe="") for s in segments)


def _key_value(data: Json) -> KeyValue:
    key = data.get("key") or base64.b64decode(data["key_base64"]).decode(errors="backslashreplace")
    return KeyValue(key, base64.b64decode(data.get("value", "")), data["mod_revision"])


def _server_sent_events(response: http.client.HTTPResponse) -> Iterator[dict[str, str]]:
    fields: dict[str, str] = {}
    for line in response:
        if line == b"\n":
            yield fields
            fields = {}
        elif line.endswith(b"\n"):
            name, _, value = line[:-1].decode().partition(": ")
            fields[name] = value
