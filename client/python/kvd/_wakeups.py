"""Wakes a blocked call when an event is set, so that the call does not have to poll."""

import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from ._runtime import _TICK, _Bell, _Event

_Listener = Callable[[], None]  # runs on any thread, with the lock of _wakeups, so it must not block


class _Wakeups:
    """The state of the process. Its threads do not survive a fork, so a child starts afresh."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        # Guards the fields below. It is reentrant, because a signal handler may call the client.
        self.lock = threading.RLock()
        self.listeners: dict[int, set[_Listener]] = {}  # by the id of their event
        self.foreign_events: dict[int, _Event] = {}  # those of the application that have listeners, by id
        self.is_checking = False
        self.probers: dict[object, Any] = {}
        self.commits: dict[object, list[Any]] = {}  # those that are about to share a request

    def notify(self, event: _Event) -> None:
        with self.lock:
            for listener in list(self.listeners.get(id(event), ())):
                listener()

    def add(self, event: _Event, listener: _Listener) -> None:
        with self.lock:
            self.listeners.setdefault(id(event), set()).add(listener)
            if isinstance(event, _Flag):
                return
            self.foreign_events[id(event)] = event
            if not self.is_checking:
                threading.Thread(target=self._check_foreign_events, name="kvd events", daemon=True).start()
                self.is_checking = True

    def remove(self, event: _Event, listener: _Listener) -> None:
        with self.lock:
            listeners = self.listeners.get(id(event), set())
            listeners.discard(listener)
            if not listeners:
                self.listeners.pop(id(event), None)
                self.foreign_events.pop(id(event), None)

    def _check_foreign_events(self) -> None:
        """A threading.Event has no callbacks, and a wait for it cannot be canceled. One thread checks all of them."""
        while True:
            time.sleep(_TICK)
            with self.lock:
                events = list(self.foreign_events.values())
                if not events:
                    self.is_checking = False
                    return
            for event in filter(_is_set_or_broken, events):
                self.notify(event)


def _is_set_or_broken(event: _Event) -> bool:
    """The event of a multiprocessing manager fails once that has exited, which must not affect the other events."""
    try:
        return event.is_set()
    except Exception:
        return True


_wakeups = _Wakeups()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_wakeups.reset)


class _Flag:
    """An event that notifies its listeners itself."""

    _is_set = False

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        _wakeups.notify(self)


@contextmanager
def _listening(events: Sequence[_Event], listener: _Listener) -> Iterator[None]:
    """Calls the listener at least once if an event is set before or during the with block, and never after it."""
    try:
        for event in events:
            _wakeups.add(event, listener)
        if any(event.is_set() for event in events):
            listener()
        yield
    finally:
        for event in events:
            _wakeups.remove(event, listener)


async def _pause(bell: _Bell, events: Sequence[_Event], seconds: float) -> None:
    """Sleeps, unless one of the events is set."""
    with _listening(events, bell.ring):
        await bell.wait(seconds)
