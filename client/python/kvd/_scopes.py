"""The scopes of locks. Every write in one carries the lock's fencing token, whichever client sends it."""

import json
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar, Token
from dataclasses import dataclass
from typing import ContextManager

from ._arguments import Json, _fence_params
from ._errors import _Fenced
from ._membership import _Membership
from ._request import _Request

# The requests that take no fence. Any other write does, so a new route cannot lose its fences silently.
_UNFENCED_ROUTES = re.compile(
    r"\w+ (leases|locks|latches|idempotency-keys)(/.*)?"
    r"|POST queues/[^/]+/(pop|batch/pop|settle|[^/]+/(nack|release|renew))"
    r"|POST queue-sets/[^/]+/(pop|settle)"
    r"|DELETE queues/[^/]+/[^/]+"  # an ack
)
_READ_OPS = {"get", "range", "job_state"}


@dataclass(frozen=True)
class _ScopeLock:
    fence: Json
    membership: _Membership  # of the client that has the lock
    is_lost: Callable[[], bool]


class _Scope:
    """A with block. Without a lock, it hides the enclosing ones.

    It is no decorator, which would end before a generator or a coroutine runs.
    """

    def __init__(self, lock: _ScopeLock | None) -> None:
        self.lock = lock
        self.has_ended = False
        self._entry: Token[tuple[_Scope, ...]] | None = None

    def __enter__(self) -> None:
        if self._entry:
            raise RuntimeError("the scope has been entered before: call fenced or unfenced for each with block")
        self._entry = _open_scopes.set((*_open_scopes.get(), self))

    def __exit__(self, *exception: object) -> None:
        self.has_ended = True
        self.leave()

    def leave(self) -> None:
        """Removes the scope from the context that has entered it. The tasks that have inherited it keep it."""
        # Generators can end their blocks in any order.
        others = tuple(scope for scope in _open_scopes.get() if scope is not self)
        if self._entry:
            with suppress(ValueError, RuntimeError):  # reset works only in that context, and only once
                _open_scopes.reset(self._entry)
                _open_scopes.set(others)

    def rejection(self) -> _Fenced | None:
        """Returns an error if a write in the scope cannot succeed any more."""
        if not self.lock or not (self.has_ended or self.lock.is_lost()):
            return None
        name = self.lock.fence["lock"]
        cause = f"the scope of lock {name!r} has ended" if self.has_ended else f"lock {name!r} is lost"
        advice = "if it should not depend on that lock, make it within 'with kvd.unfenced():'"
        return _Fenced("fenced", f"the write was not sent, because {cause}: {advice}")


_open_scopes: ContextVar[tuple[_Scope, ...]] = ContextVar("kvd scopes", default=())  # outermost first


def unfenced() -> ContextManager[None]:
    """Leaves the scopes of all locks during a with block, and in the tasks that it starts. Explicit fences apply."""
    return _Scope(None)


def _effective_scopes() -> list[_Scope]:
    effective: list[_Scope] = []
    for scope in _open_scopes.get():
        # The block may have ended in another context, as when the event loop finalizes an abandoned generator.
        if scope.has_ended:
            scope.leave()
    for scope in _open_scopes.get():
        effective = [*effective, scope] if scope.lock else []
    return effective


@contextmanager
def _also_within(scopes: Iterable[_Scope]) -> Iterator[None]:
    """Adds the scopes in which writes were buffered, for the request that sends them."""
    entry = _open_scopes.set((*_open_scopes.get(), *scopes))
    try:
        yield
    finally:
        with suppress(ValueError):  # an abandoned coroutine is closed in another context
            _open_scopes.reset(entry)


def _has_lost_lock() -> bool:
    return any(scope.rejection() for scope in _effective_scopes())


def _scope_fences(request: _Request, membership: _Membership) -> list[str]:
    """Returns the fences that the caller's scopes add to a write to a cluster, or fails if one is of no use."""
    scopes = _effective_scopes()
    if not scopes or not _takes_fences(request):
        return []

    fences = []
    for scope in scopes:
        if scope.lock and scope.lock.membership.may_share_cluster(membership):
            if rejection := scope.rejection():
                raise rejection
            fences.append(scope.lock.fence)
    return list(dict.fromkeys(_fence_params(fences)))


def _takes_fences(request: _Request) -> bool:
    if _UNFENCED_ROUTES.fullmatch(f"{request.method} {request.path}"):
        return False
    return not (request.path == "txn" and _only_reads(request.body or b""))


def _only_reads(body: bytes) -> bool:
    try:
        txn = json.loads(body)
        kinds = {kind for branch in ("then", "else") for op in txn.get(branch, ()) for kind in op}
    except (ValueError, TypeError, AttributeError):  # it is YAML, or the node will reject it
        return False
    # kvd ignores the case of field names, so only the known ones prove anything.
    return kinds <= _READ_OPS and set(txn) <= {"if", "then", "else", "fences"}
