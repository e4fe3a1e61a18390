"""Keys, counters and leases."""

import json
import re
from collections.abc import Iterable, Sequence
from datetime import datetime
from typing import Any

from ._arguments import _OMITTED, Duration, Json, Value, _bytes, _check_deleted_range, _check_raw_write, _distinct_keys
from ._arguments import _duration_text, _fence_params, _fences, _flag, _guard, _integer, _items, _nonempty, _optional
from ._arguments import _path, _point_in_time, _text, _txn_item, _without_none
from ._errors import Error
from ._request import _Request
from ._results import KeyValue, Lease, Listing, Lock, Page, TxnResult, _Change, _key_of, _key_value, _names, _previous
from ._results import _seconds_of, _txn_result
from ._transport import _Transport

_MAX_PAGE = 10_000
_MAX_TXN_ITEMS = 10_000  # operations, and also comparisons


class _Calls:
    def __init__(self, transport: _Transport) -> None:
        self._transport = transport

    async def request(self, /, method: str, path: str, body: Value | None = None, **params: Any) -> Json:
        """Sends any request of the HTTP API, with the usual retries. The path is relative to /v1/."""
        method = _nonempty("method", method).upper()
        if re.search(r"^/|[?#]|[^!-~]", _nonempty("path", path)):
            raise ValueError(f"invalid path {path!r}: omit /v1/, percent-encode names, and pass parameters as keywords")
        if method != "GET":
            _check_raw_write(params)
        transport = self._transport.with_options(params.get("timeout") or None)
        return await transport.call(method, path, None if body is None else _bytes(body), **params)

    async def _pages(
        self, path: str, items: str, limit: int | None, *, page_size: int | None = None, is_slow: bool = False,
        **params: Any,
    ) -> tuple[list[Json], Json]:
        """Returns up to limit items, and the last page with the revision and the staleness of the first."""
        limit = _limit(limit)
        _optional("token", params["token"], _text)
        transport = self._transport.within(self._transport.timeout)
        found: list[Json] = []
        snapshot: Json = {}
        while True:
            size = min(limit - len(found), page_size or _MAX_PAGE) if limit else page_size
            request = _Request("GET", path, limit=size, **params)
            page = await transport.send(request.slow() if is_slow else request)
            found += page[items]
            if not snapshot.get("revision"):
                snapshot = {name: page.get(name) for name in ("revision", "staleness_ms")}
            if (limit and len(found) >= limit) or not (page.get("next_token") or page.get("more")):
                return found, {**page, **snapshot}
            if not page.get("next_token"):
                raise Error("truncated", f"the node lists only {len(found)} {items}: upgrade it, or pass a limit")
            params |= {"token": page["next_token"], "revision": None, "as-of": None}  # the token has the snapshot


class _KeyCalls(_Calls):
    async def get(
        self, key: str, *, revision: int = _OMITTED, as_of: datetime | Duration = _OMITTED, stale: bool = False
    ) -> KeyValue | None:
        """Returns None if the key does not exist. as_of is a revision, a timestamp or an age."""
        request = _Request("GET", "keys", key=_text("key", key), **_snapshot(revision, as_of, stale))
        found = await self._transport.send_unless("not_found", request)
        return _key_value(found) if found else None

    async def get_many(self, keys: Iterable[str]) -> dict[str, KeyValue]:
        """Reads up to 10,000 keys from one snapshot. The result is in their order, and omits the missing ones."""
        unread = _distinct_keys(keys)
        _check_size(len(unread), "keys")
        calls = _KeyCalls(self._transport.within(self._transport.timeout))
        found: dict[str, KeyValue | None] = dict.fromkeys(unread)
        snapshot = None

        # A response has room for 8 MiB. The keys that it leaves out may change before the next request.
        while unread:
            body = _txn_body([{"get": {"key": key}} for key in unread], (), ())
            response = await calls._transport.send(_Request("POST", "txn", body).repeatable())
            results = dict(zip(unread, response["results"], strict=True))
            unread = [key for key, result in results.items() if "get" not in result]
            for key, result in results.items():
                if "get" not in result:
                    continue
                kv = result["get"]["kv"]
                if snapshot is None or (kv and kv["mod_revision"] <= snapshot):
                    found[key] = _key_value(kv) if kv else None
                else:
                    found[key] = await calls.get(key, revision=snapshot)
            if snapshot is None:
                snapshot = response["revision"]
        return {key: kv for key, kv in found.items() if kv}

    async def count(
        self, prefix: str = "", *, start: str | None = None, end: str | None = None,
        revision: int = _OMITTED, as_of: datetime | Duration = _OMITTED, stale: bool = False,
    ) -> int:
        """Returns the number of keys that list would return."""
        params = _span(prefix, start, end) | _snapshot(revision, as_of, stale)
        return int((await self._transport.send(_Request("GET", "keys", count_only=True, **params).slow()))["count"])

    async def children(self, prefix: str = "", *, limit: int | None = None, token: str | None = None) -> Page[str]:
        """Returns the keys and directories directly below a prefix. A directory ends with a slash."""
        entries, last = await self._pages("keys", "entries", limit, token=token, folders=True, **_span(prefix))
        return Page(map(_key_of, entries), last.get("next_token"))

    async def search(
        self, contains: str, prefix: str = "", *, limit: int | None = None, token: str | None = None
    ) -> Page[str]:
        """Scans for the keys whose names contain a substring."""
        params: Json = {"contains": _text("contains", contains), **_span(prefix)}
        entries, last = await self._pages("keys", "entries", limit, is_slow=True, token=token, **params)
        return Page(map(_key_of, entries), last.get("next_token"))

    async def history(self, key: str, *, limit: int | None = None, token: str | None = None) -> Page[_Change]:
        """Returns the versions of a key, newest first."""
        key = _text("key", key)
        versions, last = await self._pages("history", "versions", limit, page_size=_MAX_PAGE, token=token, key=key)
        return Page(((version["type"], _key_value(version)) for version in versions), last.get("next_token"))

    async def list(
        self, prefix: str = "", *, start: str | None = None, end: str | None = None,
        limit: int | None = None, token: str | None = None, reverse: bool = False, keys_only: bool = False,
        revision: int = _OMITTED, as_of: datetime | Duration = _OMITTED, stale: bool = False,
    ) -> Listing:
        """Returns the keys with a prefix, or from start to before end, in order and from one snapshot."""
        params = _span(prefix, start, end) | _snapshot(revision, as_of, stale)
        params |= {"reverse": _flag("reverse", reverse), "keys_only": _flag("keys_only", keys_only)}
        kvs, last = await self._pages("keys", "kvs", limit, token=token, **params)
        staleness = _seconds_of(last, "staleness_ms")
        return Listing([_key_value(kv) for kv in kvs], last["revision"], last.get("next_token"), staleness)

    async def put(
        self, key: str, value: Value, ttl: Duration | None = None, *,
        keep_ttl: bool = False, lease: str = _OMITTED, fences: Sequence[Lock] = (),
    ) -> int:
        """Returns the revision of the write. Without ttl, keep_ttl or lease, the key becomes permanent."""
        return int((await self._transport.send(_put(key, value, ttl, keep_ttl, lease, fences)))["revision"])

    async def replace(
        self, key: str, value: Value, ttl: Duration | None = None, *,
        keep_ttl: bool = False, lease: str = _OMITTED, fences: Sequence[Lock] = (),
    ) -> int | None:
        """Writes a key only if it exists. Returns the new revision, or else None."""
        request = _put(key, value, ttl, keep_ttl, lease, fences)
        request.headers["If-Match"] = "*"
        return _revision_of(await self._transport.send_unless("condition_failed", request))

    async def compare_and_swap(
        self, key: str, value: Value, revision: int, ttl: Duration | None = None, *,
        keep_ttl: bool = False, lease: str = _OMITTED, fences: Sequence[Lock] = (),
    ) -> int | None:
        """Writes a key only if it has this revision, where 0 means absent. Returns the new revision, or else None."""
        request = _if_revision(_put(key, value, ttl, keep_ttl, lease, fences), _integer("revision", revision))
        return _revision_of(await self._transport.send_unless("condition_failed", request))

    async def get_and_put(
        self, key: str, value: Value, ttl: Duration | None = None, *,
        keep_ttl: bool = False, lease: str = _OMITTED, fences: Sequence[Lock] = (),
    ) -> KeyValue | None:
        """Writes a key, and returns the version that it has replaced."""
        return _previous(await self._transport.send(_put(key, value, ttl, keep_ttl, lease, fences, prev=True)))

    async def set_ttl(self, key: str, ttl: Duration | None, *, revision: int = _OMITTED) -> int | None:
        """Restarts the TTL, or removes it if ttl is None. Returns the new revision, or None if the key is missing.

        If the key has another revision than the given one, it fails with "condition_failed".
        """
        request = _Request("PATCH", "keys", key=_text("key", key), ttl="none" if ttl is None else ttl)
        return _revision_of(await self._transport.send_unless("not_found", _if_revision(request, revision)))

    async def delete(self, key: str, *, revision: int = _OMITTED, fences: Sequence[Lock] = ()) -> bool:
        """Returns whether the key was deleted. If a revision is given, the key must have it."""
        request = _Request("DELETE", "keys", key=_text("key", key), fence=_fence_params(fences))
        result = await self._transport.send_unless("condition_failed", _if_revision(request, revision))
        return bool(result and result["deleted"])

    async def get_and_delete(self, key: str, *, fences: Sequence[Lock] = ()) -> KeyValue | None:
        """Deletes a key, and returns its last version."""
        request = _Request("DELETE", "keys", key=_text("key", key), fence=_fence_params(fences), prev=True)
        return _previous(await self._transport.send(request))

    async def delete_range(
        self, prefix: str = _OMITTED, *, start: str = _OMITTED, end: str = _OMITTED, all_keys: bool = False
    ) -> int:
        """Returns the number of deleted keys."""
        given = {"prefix": prefix, "start": start, "end": end}
        span = _without_none({name: _guard(name, text, _text) for name, text in given.items()})
        _check_deleted_range(span)
        if all_keys is not (not span):
            raise ValueError("pass either a prefix, start or end, or all_keys=True")
        request = _Request("DELETE", "keys", all=all_keys or None, **span).slow()
        return int((await self._transport.send(request))["deleted"])

    async def increment(
        self, key: str, delta: int = 1, *, min: int = _OMITTED, max: int = _OMITTED,
        ttl: Duration | None = None, ensure_ttl: Duration | None = None, fences: Sequence[Lock] = (),
    ) -> int:
        """Returns the sum. ttl applies only to a new key, and ensure_ttl to any key that would never expire.

        If the sum would be below min or above max, it fails with "out_of_bounds" and writes nothing.
        """
        params = {"add": _integer("delta", delta), "ttl": ttl, "ensure_ttl": ensure_ttl, "fence": _fence_params(fences)}
        bounds = {"min": _guard("min", min, _integer), "max": _guard("max", max, _integer)}
        request = _Request("POST", "keys", key=_text("key", key), **bounds, **params)
        return int((await self._transport.send(request))["number"])

    async def txn(
        self, then: Sequence[Json], compares: Sequence[Json] = (), fences: Sequence[Lock] = (), *,
        otherwise: Sequence[Json] = (),
    ) -> TxnResult:
        """Executes one transaction in the format of the HTTP API. Values may be bytes, and durations of any type."""
        return _txn_result(await self._transport.call("POST", "txn", _txn_body(then, compares, fences, otherwise)))

    async def grant_lease(self, ttl: Duration, *, lock: str | None = None) -> str:
        """Returns the ID of a lease, which you must renew. To hold a lock, it must be granted for that lock."""
        request = _Request("POST", "leases", ttl=_duration_text("ttl", ttl), lock=_optional("lock", lock, _nonempty))
        return str((await self._transport.send(request))["lease"])

    async def renew_lease(self, lease: str) -> None:
        """Restarts the TTL of a lease, or fails with "lease_not_found"."""
        await self._transport.send(_Request("POST", _path("leases", lease)).renewal())

    async def revoke_lease(self, lease: str) -> None:
        """Deletes a lease with its keys, and releases its locks."""
        await self._transport.call("DELETE", _path("leases", lease))

    async def get_lease(self, lease: str) -> Lease | None:
        """Returns None if the lease has expired or was revoked."""
        path = _path("leases", lease)
        transport = self._transport.within(self._transport.timeout)
        keys: list[str] = []
        locks: list[str] = []
        token = None
        while page := await transport.send_unless("lease_not_found", _Request("GET", path, token=token)):
            keys += _names(page, "keys")
            locks += _names(page, "locks")
            if not page.get("more"):
                return Lease(page.get("ttl_s", 0), page["left_s"], keys, locks)
            token = page.get("next_token")
            if not token:
                raise Error("truncated", f"the node lists only {len(keys)} keys of lease {lease}: upgrade it")
        return None


def _check_size(count: int, items: str) -> None:
    """Fails as a node would, but before any request."""
    if count > _MAX_TXN_ITEMS:
        raise Error("invalid", f"{count} {items}, the limit is {_MAX_TXN_ITEMS}")


def _limit(limit: int | None) -> int | None:
    if limit is not None and _integer("limit", limit) < 1:
        raise ValueError(f"limit is {limit}: must be at least 1, or None")
    return None if limit is None else _integer("limit", limit)


def _span(prefix: str, start: str | None = None, end: str | None = None) -> dict[str, Any]:
    bounds = {"start": _optional("start", start, _text), "end": _optional("end", end, _text)}
    return {"prefix": _text("prefix", prefix) or None, **bounds}


def _snapshot(revision: int, as_of: datetime | Duration, stale: bool) -> dict[str, Any]:
    return {
        "revision": _guard("revision", revision, _integer),
        "as-of": _guard("as_of", as_of, _point_in_time),
        "stale": _flag("stale", stale) or None,  # even False would make a node report a staleness
    }


def _put(
    key: str, value: Value, ttl: Duration | None, keep_ttl: bool, lease: str, fences: Sequence[Lock],
    prev: bool | None = None,
) -> _Request:
    params = {**_expiry(ttl, keep_ttl, lease), "fence": _fence_params(fences), "prev": prev}
    return _Request("PUT", "keys", _bytes(value), key=_text("key", key), **params)


def _expiry(ttl: Duration | None, keep_ttl: bool, lease: str) -> dict[str, Any]:
    """Returns the options of a put that are set."""
    options = {"ttl": ttl, "keep_ttl": _flag("keep_ttl", keep_ttl), "lease": _guard("lease", lease, _nonempty)}
    return _without_none(options)


def _if_revision(request: _Request, revision: int) -> _Request:
    expected = _guard("revision", revision, _integer)
    if expected == 0:
        request.headers["If-None-Match"] = "*"
    elif expected is not None:
        request.headers["If-Match"] = f'"{expected}"'
    return request


def _revision_of(result: Json | None) -> int | None:
    return int(result["revision"]) if result else None


def _txn_body(
    then: Sequence[Json], compares: Sequence[Json], fences: Sequence[Json], otherwise: Sequence[Json] = ()
) -> bytes:
    parts = {
        "if": _items("compares", compares),
        "then": _items("then", then),
        "else": _items("otherwise", otherwise),
        "fences": _fences(fences),
    }
    return json.dumps({name: [_txn_item(item) for item in items] for name, items in parts.items()}).encode()
