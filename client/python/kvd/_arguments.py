"""Converts arguments to the formats of the HTTP API, or raises TypeError or ValueError."""

import base64
import math
import operator
import os
import re
import socket
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from datetime import datetime, timedelta, timezone
from typing import Any, Union
from urllib.parse import quote, urlencode

from ._runtime import _T

Json = Mapping[str, Any]
Value = Union[bytes, bytearray, memoryview, str]  # a str is stored as UTF-8
Duration = Union[float, timedelta, str]  # seconds, or text such as "1m30s"

_UNITS = {"ns": 1e-9, "us": 1e-6, "µs": 1e-6, "ms": 1e-3, "s": 1, "m": 60, "h": 3600, "d": 86400}
_NUMBER = r"[0-9]+(?:\.[0-9]*)?|\.[0-9]+"
_DURATION_PART = f"({_NUMBER})({'|'.join(_UNITS)})"

_MIN_UNIX_TIME = 10**9  # in 2001; as an age, it would be over 30 years
_MIN_REVISION = 10**14
_MAX_IN_FLIGHT_LIMIT = 1000
_DURATION_PARAMS = ("ttl", "ensure_ttl", "delay", "visibility", "expected", "timeout")
_INTEGER_PARAMS = ("add", "min", "max", "revision", "limit", "priority", "max_attempts")
# In a transaction, None omits these, as it does for the options of the same names.
_OPTIONAL_FIELDS = ("ttl", "ensure_ttl", "limit", "priority", "delay", "at")
# The parameters that restrict a write.
_GUARD_PARAMS = ("fence", "lease", "lock", "name", "min", "max", "key", "prefix", "start", "end", "token")


class _Omitted:
    def __repr__(self) -> str:
        return "<omitted>"


_OMITTED: Any = _Omitted()  # the default of a guard


def _guard(name: str, value: Any, convert: Callable[[str, Any], _T]) -> _T | None:
    """Converts an option that restricts a call, or returns None if it is omitted.

    None itself is rejected, or "revision=kv and kv.mod_revision" would be an unconditional write for a missing key.
    """
    if value is None:
        raise _missing_guard(name)
    return None if value is _OMITTED else convert(name, value)


def _missing_guard(name: str) -> TypeError:
    return TypeError(f"{name} is None: pass a value, or omit it if the call needs no such restriction")


def _optional(name: str, value: Any, convert: Callable[[str, Any], _T]) -> _T | None:
    return None if value is None else convert(name, value)


def _flag(name: str, value: bool) -> bool | None:
    """Returns None instead of False, which omits a parameter."""
    if not isinstance(value, bool):
        raise TypeError(f"{name} is {value!r:.64}: must be True or False")
    return value or None


def _items(name: str, items: Iterable[_T]) -> list[_T]:
    """Returns a copy. A string or a dict is iterable too, and an empty one would pass for an empty list."""
    if isinstance(items, (str, bytes, bytearray, Mapping)) or not isinstance(items, Iterable):
        raise TypeError(f"{name} must be a list, not {type(items).__name__}")
    return list(items)


def _seconds(name: str, duration: Duration) -> float:
    if isinstance(duration, timedelta):
        seconds = duration.total_seconds()
    elif isinstance(duration, bool) or not isinstance(duration, (int, float, str)):
        raise TypeError(f"{name} must be seconds, a timedelta or text such as '30s', not {type(duration).__name__}")
    elif not isinstance(duration, str) or re.fullmatch(_NUMBER, duration):
        seconds = float(duration)
    elif re.fullmatch(f"(?:{_DURATION_PART})+", duration):
        seconds = sum(float(number) * _UNITS[unit] for number, unit in re.findall(_DURATION_PART, duration))
    else:
        raise ValueError(f"{name} is {duration!r}: must be a duration such as '30s', '1m30s' or '7d'")

    if math.isnan(seconds) or seconds < 0:
        raise ValueError(f"{name} is {duration!r}: must be zero or more")
    return seconds


def _duration_text(name: str, duration: Duration) -> str:
    seconds = _seconds(name, duration)
    if math.isinf(seconds):
        raise ValueError(f"{name} must be finite")
    return f"{math.ceil(seconds * 1000)}ms"


def _point_in_time(name: str, point: datetime | Duration) -> str:
    """Converts a revision, a timestamp, an age or "now". No age is as large as a revision."""
    if isinstance(point, datetime):
        return point.astimezone().isoformat()
    if isinstance(point, str) and re.match(r"now$|\d{4}-", point):
        return point
    number = _seconds(name, point)
    if _MIN_UNIX_TIME <= number < _MIN_REVISION and re.fullmatch(_NUMBER, str(point)):
        raise ValueError(f"{name} is {point!r}, which is neither an age nor a revision: pass a Unix time as a datetime")
    return str(int(number)) if _MIN_REVISION <= number < math.inf else _duration_text(name, point)


def _due_time(at: datetime) -> str:
    if not isinstance(at, datetime):
        raise TypeError(f"at must be a datetime, not {type(at).__name__}: pass a duration as delay")
    if at.utcoffset() is None:
        raise ValueError(f"at is {at}, which has no time zone: use datetime.now(timezone.utc) or at.astimezone()")
    return at.astimezone(timezone.utc).isoformat()


def _delivery(priority: int | None, delay: Duration | None, at: datetime | None) -> Json:
    """Returns the options that all pushes have."""
    if delay is not None and at is not None:
        raise ValueError("delay and at are mutually exclusive")
    due = None if at is None else _due_time(at)
    return _without_none({"priority": _optional("priority", priority, _integer), "delay": delay, "at": due})


def _without_none(fields: Json) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value is not None}


def _integer(name: str, number: Any) -> int:
    if not isinstance(number, bool):
        with suppress(TypeError, ValueError):
            return int(number if isinstance(number, str) else operator.index(number))
    raise TypeError(f"{name} is {number!r}: must be an integer")


def _text(name: str, text: str) -> str:
    """None would omit the parameter, so that the request might select other keys."""
    if not isinstance(text, (str, bytes)):
        raise TypeError(f"{name} must be a str, not {type(text).__name__}")
    return text


def _nonempty(name: str, text: str) -> str:
    if not _text(name, text):
        raise ValueError(f"{name} must not be empty")
    return text


def _job_name(name: str) -> str:
    return _nonempty("the name of a job", name)


def _max_in_flight(limit: int | None) -> int | None:
    number = _optional("max_in_flight", limit, _integer)
    if number is not None and not 1 <= number <= _MAX_IN_FLIGHT_LIMIT:
        raise ValueError(f"max_in_flight is {number}: must be 1 to {_MAX_IN_FLIGHT_LIMIT}, or None for no limit")
    return number


def _process_name() -> str:
    return f"{socket.gethostname()}:{os.getpid()}"


def _fence(lock: Any) -> Json:
    """Returns a copy of the name and the token of a lock."""
    if not isinstance(lock, Mapping) or not {"lock", "token"} <= lock.keys():
        raise TypeError(f"got {lock!r:.64}: must be a lock, such as held.lock or the result of lock()")
    return {"lock": _nonempty("the name of a lock", lock["lock"]), "token": _integer("token", lock["token"])}


def _fences(fences: Iterable[Json]) -> list[Json]:
    return [_fence(lock) for lock in _items("fences", fences)]


def _fence_params(fences: Iterable[Json]) -> list[str]:
    return ["{lock}={token}".format_map(fence) for fence in _fences(fences)]


def _key_bytes(name: str, key: str) -> bytes:
    return key if isinstance(key, bytes) else _text(name, key).encode(errors="surrogateescape")


def _key_text(key: bytes) -> str:
    """As in os.fsdecode, bytes that are not UTF-8 become surrogates, so that the key can be passed back."""
    return key.decode(errors="surrogateescape")


def _canonical_key(key: str) -> str:
    """Returns the key as a read would name it."""
    return _key_text(_key_bytes("key", key))


def _distinct_keys(keys: Iterable[str]) -> list[str]:
    """A dict stands for its keys."""
    listed = _items("keys", keys.keys() if isinstance(keys, Mapping) else keys)
    return list(dict.fromkeys(map(_canonical_key, listed)))


def _bytes(value: Value) -> bytes:
    """Returns a copy, so that the caller can reuse its buffer."""
    if isinstance(value, str):
        return value.encode()
    if not isinstance(value, (bytes, bytearray, memoryview)):
        raise TypeError(f"a value must be bytes or a str, not {type(value).__name__}: serialize it first")
    return bytes(value)


def _path(*segments: str) -> str:
    for segment in segments:
        _nonempty("a name or ID", segment)
    # Unescaped, "." and ".." would be relative paths.
    return "/".join("%2E" * len(s) if s in (".", "..") else quote(s, safe="") for s in segments)


def _query(params: Json) -> str:
    converted = _without_none(params)
    for name, value in converted.items():
        if name in _DURATION_PARAMS and (name, value) != ("ttl", "none"):
            converted[name] = _duration_text(name, value)
        elif name in _INTEGER_PARAMS:
            converted[name] = _integer(name, value)
    return urlencode(converted, doseq=True, errors="surrogateescape")


def _check_deleted_range(fields: Json) -> None:
    """An empty variable would select every key, or every key on one side."""
    for name in "prefix", "start", "end":
        if name in fields:
            _nonempty(f"the {name} of a delete", fields[name])


def _check_raw_write(params: Json) -> None:
    for name in _GUARD_PARAMS:
        if name in params and params[name] is None:
            raise _missing_guard(name)


def _txn_item(item: Json) -> Json:
    """Converts the durations, the times, and the binary keys and values, in a comparison or an operation."""
    if not isinstance(item, Mapping):
        raise TypeError(f"a transaction takes lists of dicts, but one has an item of type {type(item).__name__}")

    if isinstance(item.get("delete"), Mapping):
        _check_deleted_range(item["delete"])
    for names in ("value", "text", "value_base64"), ("key", "key_base64"):
        if sum(item.get(name) is not None for name in names) > 1:
            raise ValueError(f"{', '.join(names)} are mutually exclusive")

    converted: dict[str, Any] = {}
    for name, value in item.items():
        if value is None and name in _OPTIONAL_FIELDS:
            continue
        if value is None:
            raise _missing_guard(name)
        if name in _DURATION_PARAMS:
            converted[name] = _duration_text(name, value)
        elif isinstance(value, Mapping):
            converted[name] = _txn_item(value)
        elif isinstance(value, datetime):
            converted[name] = _due_time(value)
        elif name in ("value", "text"):
            converted["value_base64"] = base64.b64encode(_bytes(value)).decode()
        elif name == "key" and _is_binary(value):
            converted["key_base64"] = base64.b64encode(_key_bytes(name, value)).decode()
        elif _is_binary(value):
            raise ValueError(f"{name} is {value!r}: in a transaction, it must be a str that is valid UTF-8")
        else:
            converted[name] = value
    return converted


def _is_binary(value: object) -> bool:
    """In JSON, kvd would replace a surrogate with U+FFFD, and thus select another key."""
    return isinstance(value, bytes) or (isinstance(value, str) and bool(re.search("[\ud800-\udfff]", value)))
