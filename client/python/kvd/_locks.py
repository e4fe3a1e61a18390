"""Locks and leaders."""

import math
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from typing import ContextManager, TypeVar, cast

from ._arguments import _OMITTED, Duration, Json, _fence, _flag, _guard, _nonempty, _optional, _path, _seconds, _text
from ._arguments import _process_name
from ._claims import _RENEW_AFTER, _RENEWAL_TIMEOUT, AsyncHeldLock, HeldLock, _Held, _renewing
from ._errors import _TRANSIENT, Error, _NotSent
from ._forks import _process
from ._keys import _Calls
from ._request import _Request
from ._results import Contender, Lock, _contenders
from ._runtime import _CLEANUP_TIMEOUT
from ._scopes import _Scope, _ScopeLock
from ._transport import _MAX_SILENCE, _Transport

_H = TypeVar("_H", bound=HeldLock | AsyncHeldLock)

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
            owner = _process_name()
        params = {"ttl": ttl, "lease": own_lease, "owner": owner, "shared": _flag("shared", shared)}
        path, seconds = _path("locks", name), _seconds("wait", wait)
        transport = self._transport.reporting(f"lock {name!r}")
        if seconds == 0:
            return cast(Lock, await transport.wait_for(0, lambda _: _Request("POST", path, **params), undo=_unlock))

        def enqueue(_: float) -> _Request:
            return _Request("POST", path, enqueue=True, **params)

        end = time.monotonic() + seconds
        transport = transport.within(seconds + transport.timeout_after_wait)
        while True:
            ticket = await transport.wait_for(max(end - time.monotonic(), 0), enqueue, undo=_unlock)
            if not ticket.get("waiting"):
                return cast(Lock, ticket)
            if lock := await _await_or_withdraw(transport, ticket, _seconds("ttl", ttl or _DEFAULT_TTL), end):
                return lock
            # The ticket was evicted or has expired. The lock may be free, so there is a last try even without time.
            transport = replace(transport, outlasts_outages=True)

    async def renew(self, lock: Lock) -> None:
        """Restarts the TTL of a lock, or fails with "not_held" or "lease_not_found" if the lock is lost."""
        await self._transport.send(_lock_renewal(lock))

    def fenced(self, lock: Lock | HeldLock | AsyncHeldLock) -> ContextManager[None]:
        """See Client.fenced."""
        membership = self._transport.nodes.membership
        if isinstance(lock, _Held):
            return _Scope(_ScopeLock(_fence(lock.lock), membership, lock._is_known_lost))
        return _Scope(_ScopeLock(_fence(lock), membership, is_lost=lambda: False))

    async def unlock(self, lock: Lock) -> None:
        """Releases a lock, or fails with "not_held"."""
        await self._transport.send(_unlock(lock))

    async def locks(self) -> dict[str, list[Contender]]:
        """Returns the holders of all locks that the user may see."""
        calls = _LockCalls(self._transport.within(self._transport.timeout))
        holders = {}
        for lock in (await calls._transport.call("GET", "locks"))["locks"]:
            contenders = await calls.contenders(lock["lock"]) if lock.get("more") else _contenders(lock)
            holders[lock["lock"]] = [contender for contender in contenders if contender.held]
        return holders

    async def contenders(self, name: str) -> Sequence[Contender]:
        """Returns the holders of a lock, followed by its waiters in order."""
        transport, path = self._transport.within(self._transport.timeout), _path("locks", name)
        contenders: list[Contender] = []
        while True:
            page = await transport.call("GET", path, after=contenders[-1].token if contenders else None)
            contenders += _contenders(page)
            if not page.get("more"):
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

        time_left = 0.0
        try:
            async with _renewing(self._transport, held._claim, _lock_renewal(held.lock), ttl, requested):
                if held.lost:
                    raise _lock_lost(name)
                try:
                    with self.fenced(held):
                        yield held
                finally:
                    time_left = held._claim.time_left()
        finally:
            is_child = _process() != held._process  # of a fork; the lock is still the parent's
            was_held = is_child or await self._transport.runtime.shielded(self._end_hold(held.lock, ttl, time_left))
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


async def _await_or_withdraw(transport: _Transport, ticket: Json, ttl: float, end: float) -> Lock | None:
    """Returns None if the ticket has lost its place. After any failure, it takes the ticket out of the queue."""
    process = _process()
    try:
        return await _await_grant(transport, ticket, ttl, end)
    except GeneratorExit:
        raise
    except BaseException as error:  # includes KeyboardInterrupt and asyncio.CancelledError
        if _process() != process:
            raise
        is_interrupted = transport.canceled or not isinstance(error, Error)
        left = 0 if is_interrupted else min(transport.deadline - time.monotonic(), transport.timeout_after_wait)
        cleanup = transport.for_cleanup(max(left, _CLEANUP_TIMEOUT))
        is_withdrawn = await transport.runtime.shielded(_withdraw(cleanup, ticket))
        if is_withdrawn or is_interrupted or getattr(error, "reason") not in ("locked", *_TRANSIENT):
            raise
        cause = f"the wait for lock {ticket['lock']!r} has failed, and may stay queued until its lease expires: {error}"
        raise Error("outcome_unknown", cause) from error


async def _await_grant(transport: _Transport, ticket: Json, ttl: float, end: float) -> Lock | None:
    """Each request renews the ticket, so it keeps its place on any node, however long it waits."""
    # A hung node must leave time to renew on another one.
    transport = replace(transport, attempt_timeout=max(ttl * _RENEWAL_TIMEOUT, 1))
    failures = 0
    while (left := end - time.monotonic()) > 0:
        try:
            state = await transport.send(_lock_renewal(ticket, wait=min(left, ttl * _RENEW_AFTER, _MAX_SILENCE)))
        except Error as error:
            if error.reason in ("not_held", "lease_not_found"):
                return None
            if error.reason not in _TRANSIENT or time.monotonic() >= end:
                raise
            await transport.within(end - time.monotonic()).back_off(failures, error)
            failures += 1
            continue
        if not state.get("waiting"):
            return cast(Lock, state)
        failures = 0
    raise Error("locked", f"lock {ticket['lock']!r} is still held by another client at the end of the wait")


async def _withdraw(transport: _Transport, ticket: Json) -> bool:
    with suppress(Error):
        await transport.send_unless("not_held", _unlock(ticket))
        return True
    return False


def _lock_renewal(lock: Json, wait: float | None = None) -> _Request:
    """Unlike the renewal of its lease, it fails once the holder has been evicted."""
    fence, lease = _fence(lock), _nonempty("the lease of a lock", lock.get("lease", ""))
    return _Request("POST", _path("locks", fence["lock"]), token=fence["token"], lease=lease, wait=wait).renewal()


def _unlock(lock: Json) -> _Request:
    fence = _fence(lock)
    return _Request("DELETE", _path("locks", fence["lock"]), token=fence["token"])


def _first_holder(contenders: Sequence[Contender]) -> Contender | None:
    return next((contender for contender in contenders if contender.held), None)


def _lock_lost(name: str) -> Error:
    return Error("lock_lost", f"lock {name!r} was not renewed in time, or was released by another client")
