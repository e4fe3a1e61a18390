"""The idempotency keys that nodes issue."""

import time
from collections import deque
from contextlib import suppress
from dataclasses import dataclass, field

from ._forks import _process

_KEY_LIFETIME = 10  # seconds; with RETRY_TIMEOUT, a key is in use for less than the minute that kvd guarantees
_MAX_KEYS = 1024  # a client needs one per concurrent write


@dataclass(frozen=True)
class _Stamp:
    """A point in time in one process. It has two clocks, because the monotonic one stops while a host is suspended."""

    monotonic: float = field(default_factory=lambda: time.monotonic())
    wall: float = field(default_factory=lambda: time.time())
    process: tuple[int, int] = field(default_factory=_process)

    def is_recent(self) -> bool:
        ages = time.monotonic() - self.monotonic, time.time() - self.wall
        return self.process == _process() and all(0 <= age < _KEY_LIFETIME for age in ages)


@dataclass(frozen=True)
class _Key:
    text: str
    # The start of the attempt that has obtained it. Its end would hide a freeze before the response was read.
    requested: _Stamp


class _KeyStack:
    """The unused keys of one client. It has no lock, which a fork could leave locked: a deque is thread-safe."""

    def __init__(self) -> None:
        self._keys: deque[_Key] = deque(maxlen=_MAX_KEYS)

    def __reduce__(self) -> tuple[type["_KeyStack"], tuple[()]]:
        """A copy starts empty."""
        return _KeyStack, ()

    def take(self) -> _Key | None:
        """Returns None if the caller has to request a key."""
        with suppress(IndexError):
            while True:
                key = self._keys.pop()
                if key.requested.is_recent():
                    return key
        return None

    def add(self, key: _Key) -> None:
        self._keys.append(key)

    def clear(self) -> None:
        self._keys.clear()
