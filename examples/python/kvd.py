"""A client for kvd's HTTP API. It needs Python 3.10 and no packages. Copy and adapt it."""

import base64
import http.client
import json
import random
import ssl
import time
import uuid
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from typing import Any, Literal, TypedDict, cast
from urllib.parse import quote, urlencode, urlsplit

REQUEST_TIMEOUT = 5  # seconds per attempt, in addition to any wait
RETRY_TIMEOUT = 45  # seconds, in addition to any wait; kvd honors an idempotency key for at least a minute

Json = Mapping[str, Any]


class Error(Exception):
    """A failed request. If the reason is "outcome_unknown" or "request_expired", a write may have been applied."""

    def __init__(self, reason: str, message: str, retryable: bool = False) -> None:
        super().__init__(f"{reason}: {message}")
        self.reason = reason
        self.retryable = retryable and reason != "answer_lost"  # the write was applied


@dataclass(frozen=True)
class KeyValue:
    key: str
    value: bytes
    revision: int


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


class Client:
    def __init__(self, endpoints: Sequence[str], token: str = "", tls: ssl.SSLContext | None = None) -> None:
        self._endpoints = [urlsplit(endpoint) for endpoint in endpoints]
        if not endpoints or any(url.scheme not in ("http", "https") for url in self._endpoints):
            raise ValueError("endpoints must be URLs, such as http://127.0.0.1:7402")
        self._current = 0
        self._tls = tls
        self._headers = {"Accept": "application/json"} | ({"Authorization": f"Bearer {token}"} if token else {})

    def get(self, key: str) -> KeyValue | None:
        try:
            return _key_value(self.request("GET", "keys", key=key))
        except Error as error:
            if error.reason == "not_found":
                return None
            raise

    def put(self, key: str, value: bytes, ttl: float | None = None) -> int:
        """Returns the revision of the write."""
        return int(self.request("PUT", "keys", value, key=key, ttl=ttl)["revision"])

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

    def push(self, queue: str, value: bytes) -> None:
        self.request("POST", _path("queues", queue), value)

    def pop(self, queue: str, wait: float = 0) -> Message | None:
        found = self.request("POST", _path("queues", queue, "pop"), wait=wait)
        return Message(found["id"], base64.b64decode(found["value"]), found["attempts"]) if found else None

    def ack(self, queue: str, message: Message) -> None:
        self.request("DELETE", _path("queues", queue, message.id))

    def watch(self, prefix: str, after: int) -> Iterator[tuple[Literal["put", "delete"], KeyValue]]:
        """Yields every change after a revision once, in order. It reconnects until an error is permanent."""
        while True:
            try:
                with self._open("GET", "watch", {"prefix": prefix, "revision": after + 1}) as response:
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
            except Error as error:
                if not error.retryable:
                    raise
            self._fail_over(1)

    def request(self, method: str, path: str, body: bytes | None = None, **params: Any) -> Json:
        """Retries on other nodes. All attempts share an idempotency key, so a write is applied at most once."""
        key, deadline, attempt = str(uuid.uuid4()), time.monotonic() + RETRY_TIMEOUT + params.get("wait", 0), 0
        while True:
            try:
                with self._open(method, path, params, body, key) as response:
                    return cast(Json, json.loads(response.read() or b"{}"))
            except Error as error:
                if not error.retryable:
                    raise
                self._fail_over(attempt)
                if time.monotonic() > deadline:
                    raise Error("unavailable" if method == "GET" else "outcome_unknown", str(error)) from error
            attempt += 1

    def _fail_over(self, attempt: int) -> None:
        self._current = (self._current + 1) % len(self._endpoints)
        time.sleep(random.uniform(0, min(0.05 * 2**attempt, 1)))

    @contextmanager
    def _open(
        self, method: str, path: str, params: Json, body: bytes | None = None, idempotency_key: str = ""
    ) -> Iterator[http.client.HTTPResponse]:
        url, timeout = self._endpoints[self._current], REQUEST_TIMEOUT + params.get("wait", 0)
        query = urlencode({name: value for name, value in params.items() if value is not None})
        headers = self._headers | ({} if method == "GET" else {"Idempotency-Key": idempotency_key})
        connection = http.client.HTTPConnection(url.netloc, timeout=timeout)
        if url.scheme == "https":
            connection = http.client.HTTPSConnection(url.netloc, timeout=timeout, context=self._tls)

        try:
            with closing(connection):
                connection.request(method, f"/v1/{path}?{query}", body, headers)
                response = connection.getresponse()
                if response.status >= 300:
                    text = response.read().decode(errors="replace")
                    # A proxy's errors are not JSON.
                    error = json.loads(text)["error"] if text.startswith('{"error":{') else {}
                    raise Error(error.get("reason", "http"), error.get("message", text), 502 <= response.status <= 504)
                yield response
        except (OSError, http.client.HTTPException) as cause:
            raise Error("network", f"{url.netloc}: {cause}", True) from cause


def _path(*segments: str) -> str:
    return "/".join(quote(segment, safe="") for segment in segments)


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
