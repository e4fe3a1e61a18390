"""Locks and leaders."""

import math
import os
import socket
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from typing import TypeVar, cast

from ._arguments import _OMITTED, Duration, Json, _fence, _flag, _guard, _nonempty, _optional, _path, _seconds, _text
from ._claims import _RENEWAL_TIMEOUT, _Held, _renewing
from ._errors import _TRANSIENT, Error, _NotSent
from ._keys import _Calls
from ._request import _Request
from ._results import Contender, Lock, _contenders
from ._transport import _MAX_SILENCE, _MAX_WAIT, _Transport

_H = TypeVar("_H", bound=_Held)

_DEFAULT_TTL = 30  # seconds


class _LockCalls(_Calls):
    async def lock(
        self, name: str, ttl: Duration | None = None, wait: Duration = 0, *,
        owner: str | None = None, shared: bool = False, lease: str = _OMITTED,
    ) -> Lock:
        """Fails with "locked" if the wait ends first. The lock is lost unless it is renewed within its TTL (30 s).

        Others see the owner, which defaults to HOST:PID. Waits with the same lease and owner count as one contender,
        so with a lease there is no default.
        """
        own_lease = _guard("lease", lease, _nonempty)
        if ttl is not None and own_lease:
            raise ValueError("pass either a ttl or a lease")
        if ttl is None and not own_lease:
            ttl = _DEFAULT_TTL
        if _optional("owner", owner, _text) is None and not own_lease:
            owner = f"{socket.gethostname()}:{os.getpid()}"
        params = {"ttl": ttl, "lease": own_lease, "owner": owner, "shared": _flag("shared", shared)}

        def acquire(wait: float) -> _Request:
            return _Request("POST", _path("locks", name), wait=wait, **params)

        # A new request joins the end of the queue, so each one waits as long as kvd allows, over several attempts.
        transport = self._transport.reporting(f"lock {name!r}")
        return cast(Lock, await transport.wait_for(wait, acquire, undo=_unlock, max_wait=_MAX_WAIT))

    async def renew(self, lock: Lock) -> None:
        """Restarts the TTL of a lock, or fails with "lease_not_found"."""
        await self._transport.send(_lock_renewal(lock))

    async def unlock(self, lock: Lock) -> None:
        """Releases a lock, or fails with "not_held"."""
        await self._transport.send(_unlock(lock))

    async def locks(self) -> dict[str, list[Contender]]:
        """Returns the holders of all locks that the user may see."""
        return {lock["lock"]: _contenders(lock) for lock in (await self._transport.call("GET", "locks"))["locks"]}

    async def contenders(self, name: str) -> Sequence[Contender]:
        """Returns the holders of a lock, followed by its waiters in order. Above 1,000, it fails with "truncated"."""
        state = await self._transport.call("GET", _path("locks", name))
        contenders = _contenders(state)
        if state.get("more") or state.get("waiting", 0) > sum(not contender.held for contender in contenders):
            raise Error("truncated", f"lock {name!r} has more contenders than the {len(contenders)} that kvd lists")
        return contenders

    async def leader(self, name: str) -> Contender | None:
        """Returns the first holder of a lock."""
        return _first_holder(_contenders(await self._transport.call("GET", _path("locks", name))))

    async def observe(self, name: str, *, wait: Duration = math.inf) -> AsyncGenerator[Contender | None, None]:
        """Yields the leader and then each new one, or None while there is none. It may skip short-lived leaders.

        The iteration ends after wait, or when the call is canceled.
        """
        transport = self._transport.within(_seconds("wait", wait)).reporting(f"observer of lock {name!r}")
        known: int | None = None
        while not transport.done:
            request = _Request("GET", _path("locks", name), holder=known, wait=None if known is None else _MAX_SILENCE)
            try:
                leader = _first_holder(_contenders(await transport.send(request)))
            except Error as error:
                never_connected = isinstance(error, _NotSent) and known is None
                if never_connected or error.reason not in ("canceled", *_TRANSIENT):
                    raise
                await transport.back_off(4, error)
                continue

            token = leader.token if leader else 0
            if token != known:
                known = token
                yield leader

    @asynccontextmanager
    async def _hold(
        self, new_held: Callable[[Lock], _H], name: str, ttl: Duration, wait: Duration, owner: str | None, shared: bool
    ) -> AsyncIterator[_H]:
        ttl = _seconds("ttl", ttl)
        requested = time.monotonic()
        held = new_held(await self.lock(name, ttl, wait, owner=owner, shared=shared))
        renewal = _lock_renewal(held.lock)
        is_released = partial(_is_released, held.lock)

        time_left = 0.0
        try:
            async with _renewing(self._transport, held._claim, renewal, ttl, requested, is_released):
                if held.lost:
                    raise _lock_lost(name)
                try:
                    yield held
                finally:
                    time_left = held._claim.time_left()
        finally:
            was_held = await self._transport.runtime.shielded(self._end_hold(held.lock, ttl, time_left))
        if not was_held:
            raise _lock_lost(name)

    async def _end_hold(self, lock: Lock, ttl: float, time_left: float) -> bool:
        """Returns whether the lock was held until now. If the release fails, the lock expires instead."""
        attempt_timeout = ttl * _RENEWAL_TIMEOUT
        transport = self._transport.for_cleanup(max(time_left, attempt_timeout))
        try:
            await replace(transport, attempt_timeout=attempt_timeout).send(_unlock(lock))
        except Error as error:
            if error.reason == "not_held":
                return False
        return time_left > 0


async def _is_released(lock: Lock, transport: _Transport) -> bool:
    """A forced release leaves the lease alive, but without its lock. After an error, the next renewal checks again."""
    try:
        lease = await transport.attempt(transport.nodes.current, _Request("GET", _path("leases", lock["lease"])))
    except Error:
        return False
    return not lease["locks"]


def _lock_renewal(lock: Lock) -> _Request:
    _fence(lock)
    return _Request("POST", _path("leases", lock["lease"])).renewal()


def _unlock(lock: Json) -> _Request:
    fence = _fence(lock)
    return _Request("DELETE", _path("locks", fence["lock"]), token=fence["token"])


def _first_holder(contenders: Sequence[Contender]) -> Contender | None:
    return next((contender for contender in contenders if contender.held), None)


def _lock_lost(name: str) -> Error:
    return Error("lock_lost", f"lock {name!r} was not renewed in time, or was released by another client")
