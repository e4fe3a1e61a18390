"""The two clients. They share all logic, and differ in their runtime."""

import copy
import functools
import inspect
import ssl
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Sequence
from typing import Any, AsyncContextManager, Concatenate, ContextManager, ParamSpec, cast

from ._aiohttp import _AsyncRuntime
from ._arguments import Duration
from ._batches import _Selection
from ._blocking import _BlockingRuntime
from ._callbacks import _to_completion, _to_handler
from ._claims import AsyncHeldLock, HeldLock, Job
from ._keys import _KeyCalls
from ._locks import _DEFAULT_TTL, _LockCalls
from ._nodes import _Nodes
from ._outcomes import _RetryPolicy
from ._queues import _QueueCalls
from ._results import Lock
from ._runners import _TaskRunner, _ThreadRunner
from ._runtime import _T, _Event, _run
from ._transact import _transact
from ._transaction import AsyncTransaction, Transaction
from ._transport import _Transport
from ._watch import _WatchCalls
from ._worker import _Worker

_P = ParamSpec("_P")


class _AllCalls(_KeyCalls, _WatchCalls, _LockCalls, _QueueCalls):
    async def close(self) -> None:
        """Closes the connections, in AsyncClient those of the running loop. A later request opens a new one."""
        await self._transport.runtime.close()


class AsyncClient(_AllCalls):
    """Client for asyncio. Tasks and event loops can share it, and canceling a task cancels its call."""

    def __init__(
        self, endpoints: Sequence[str], token: str = "", tls: ssl.SSLContext | None = None, *,
        timeout: Duration | None = None, randomize: bool = True, allow_token_in_clear: bool = False,
    ) -> None:
        nodes = _Nodes(endpoints, token, tls, randomize, allow_token_in_clear)
        super().__init__(_Transport(nodes, _AsyncRuntime(endpoints, tls)).with_options(timeout))

    async def __aenter__(self) -> "AsyncClient":
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()

    def with_options(self, *, timeout: Duration | None = None, cancel: _Event | None = None) -> "AsyncClient":
        """See Client.with_options."""
        client = copy.copy(self)
        client._transport = self._transport.with_options(timeout, cancel)
        return client

    def hold(
        self, name: str, ttl: Duration = _DEFAULT_TTL, wait: Duration = 0, *,
        owner: str | None = None, shared: bool = False,
    ) -> AsyncContextManager[AsyncHeldLock]:
        """See Client.hold."""
        return self._hold(AsyncHeldLock, name, ttl, wait, owner, shared)

    async def transact(self, fn: Callable[[AsyncTransaction], Awaitable[_T]], *, fences: Sequence[Lock] = ()) -> _T:
        """See Client.transact."""

        def start(tx: AsyncTransaction) -> Awaitable[Any]:
            # A plain function cannot await its reads, and would take each of them for a key that exists.
            result = fn(tx)
            if not inspect.isawaitable(result):
                raise TypeError("AsyncClient.transact needs an async function: define it with 'async def'")
            return result

        call = _to_completion(start, is_async=True)
        return await _transact(self._transport, lambda state: call(AsyncTransaction(state)), fences, is_async=True)

    async def work(
        self, queue: str, handler: Callable[[Job], Awaitable[object]], *, stop: _Event | None = None,
        concurrency: int = 1, visibility: Duration = 30, max_attempts: int | None = None, backoff: Duration = 1,
        max_backoff: Duration | None = None, timeout: Duration | None = None, grace: Duration = 20, dead: bool = False,
        as_prefix: bool = False, max_in_flight: int | None = None,
    ) -> None:
        """See Client.work."""
        transport = self._transport.with_options(cancel=stop)
        call = _to_handler(handler, is_async=True)
        retries = _RetryPolicy(max_attempts, backoff, max_backoff)
        runner = _TaskRunner(transport.runtime)
        selection = _Selection(queue, as_prefix, dead, max_in_flight)
        worker = _Worker(transport, runner, selection, call, concurrency, visibility, retries, timeout, grace)
        await runner.supervise(worker)


def _method(call: Callable[Concatenate[_AllCalls, _P], Awaitable[_T]]) -> Callable[Concatenate["Client", _P], _T]:
    def method(self: "Client", /, *args: _P.args, **kwargs: _P.kwargs) -> _T:
        return _run(call(self._calls, *args, **kwargs))

    functools.update_wrapper(method, call)
    return method


def _generator(
    call: Callable[Concatenate[_AllCalls, _P], AsyncGenerator[_T, None]]
) -> Callable[Concatenate["Client", _P], Generator[_T, None, None]]:
    def method(self: "Client", /, *args: _P.args, **kwargs: _P.kwargs) -> Generator[_T, None, None]:
        return _iterate(call(self._calls, *args, **kwargs))

    functools.update_wrapper(method, call)
    return method


def _iterate(items: AsyncGenerator[_T, None]) -> Generator[_T, None, None]:
    try:
        while True:
            yield _run(items.__anext__())
    except StopAsyncIteration:
        return
    finally:
        _run(items.aclose())


class _Holding:
    """Unlike the result of contextmanager, it is no decorator, which would release the lock before a generator runs."""

    def __init__(self, holding: AsyncContextManager[HeldLock]) -> None:
        self._holding = holding

    def __enter__(self) -> HeldLock:
        return _run(self._holding.__aenter__())

    def __exit__(self, *exception: Any) -> None:
        _run(self._holding.__aexit__(*exception))


class Client:
    """A client of one cluster, which threads can share.

    It starts at a random endpoint, or at the first if randomize is false. The timeout limits each call, in addition to
    its wait. Without TLS, it sends a token only to this host, unless allow_token_in_clear is set.
    """

    def __init__(
        self, endpoints: Sequence[str], token: str = "", tls: ssl.SSLContext | None = None, *,
        timeout: Duration | None = None, randomize: bool = True, allow_token_in_clear: bool = False,
    ) -> None:
        nodes = _Nodes(endpoints, token, tls, randomize, allow_token_in_clear)
        self._calls = _AllCalls(_Transport(nodes, _BlockingRuntime(endpoints, tls)).with_options(timeout))

    def __enter__(self) -> "Client":
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def with_options(self, *, timeout: Duration | None = None, cancel: _Event | None = None) -> "Client":
        """Returns a client with the same connections, whose calls have this timeout, and end once cancel is set."""
        client = copy.copy(self)
        client._calls = _AllCalls(self._calls._transport.with_options(timeout, cancel))
        return client

    def hold(
        self, name: str, ttl: Duration = _DEFAULT_TTL, wait: Duration = 0, *,
        owner: str | None = None, shared: bool = False,
    ) -> ContextManager[HeldLock]:
        """Acquires a lock, renews it in the background, and releases it at the end of the with block.

        Every write in the block is fenced by the lock, also in tasks that it starts. For a thread, see fenced.
        Stop working when HeldLock.lost turns true. The end of the block then raises an Error with reason "lock_lost".
        """
        return _Holding(self._calls._hold(HeldLock, name, ttl, wait, owner, shared))

    def fenced(self, lock: Lock | HeldLock | AsyncHeldLock) -> ContextManager[None]:
        """Fences every write in a with block by a lock of this cluster, as hold does.

        It is for the result of lock, and for a thread, which does not inherit the scope of hold.
        """
        return self._calls.fenced(lock)

    def transact(self, fn: Callable[[Transaction], _T], *, fences: Sequence[Lock] = ()) -> _T:
        """Commits the writes of fn atomically if nothing that it has read has changed, and otherwise runs it again.

        Returns the result of fn. Nothing is written if fn raises an exception or returns before its reads, or if a call
        on the transaction has failed.
        """
        call = _to_completion(fn, is_async=False)
        transaction = _transact(self._calls._transport, lambda state: call(Transaction(state)), fences, is_async=False)
        return cast(_T, _run(transaction))

    def work(
        self, queue: str, handler: Callable[[Job], object], *, stop: _Event | None = None,
        concurrency: int = 1, visibility: Duration = 30, max_attempts: int | None = None, backoff: Duration = 1,
        max_backoff: Duration | None = None, timeout: Duration | None = None, grace: Duration = 20, dead: bool = False,
        as_prefix: bool = False, max_in_flight: int | None = None,
    ) -> None:
        """Calls the handler for each message, up to concurrency at a time, and keeps the messages hidden meanwhile.

        With a concurrency of 1, the handler runs on the calling thread. A message is acknowledged once the handler has
        returned, and any future that it returns has succeeded. After an exception, or when the handler exceeds the
        timeout, the message returns after a backoff that doubles with each attempt, or becomes a dead letter after
        max_attempts. Once stop is set, the handlers have the grace to finish, and work returns. A handler that gives
        up early must raise or return an exception. With dead, it works on the queue's dead letters instead.

        With as_prefix, it serves all queues whose names begin with queue. They take turns, and Job.queue says which one
        a job is from. With max_in_flight, it takes a job only while its queue has fewer in flight, with all workers.
        """
        transport = self._calls._transport.with_options(cancel=stop)
        call = _to_handler(handler, is_async=False)
        retries = _RetryPolicy(max_attempts, backoff, max_backoff)
        runner = _ThreadRunner(uses_caller=concurrency == 1)
        selection = _Selection(queue, as_prefix, dead, max_in_flight)
        worker = _Worker(transport, runner, selection, call, concurrency, visibility, retries, timeout, grace)
        runner.supervise(worker)

    close = _method(_AllCalls.close)

    request = _method(_AllCalls.request)
    get = _method(_AllCalls.get)
    get_many = _method(_AllCalls.get_many)
    count = _method(_AllCalls.count)
    children = _method(_AllCalls.children)
    search = _method(_AllCalls.search)
    history = _method(_AllCalls.history)
    list = _method(_AllCalls.list)
    put = _method(_AllCalls.put)
    replace = _method(_AllCalls.replace)
    compare_and_swap = _method(_AllCalls.compare_and_swap)
    get_and_put = _method(_AllCalls.get_and_put)
    set_ttl = _method(_AllCalls.set_ttl)
    delete = _method(_AllCalls.delete)
    get_and_delete = _method(_AllCalls.get_and_delete)
    delete_range = _method(_AllCalls.delete_range)
    increment = _method(_AllCalls.increment)
    txn = _method(_AllCalls.txn)
    grant_lease = _method(_AllCalls.grant_lease)
    renew_lease = _method(_AllCalls.renew_lease)
    revoke_lease = _method(_AllCalls.revoke_lease)
    get_lease = _method(_AllCalls.get_lease)

    watch = _generator(_AllCalls.watch)
    watch_revisions = _generator(_AllCalls.watch_revisions)

    lock = _method(_AllCalls.lock)
    renew = _method(_AllCalls.renew)
    unlock = _method(_AllCalls.unlock)
    locks = _method(_AllCalls.locks)
    contenders = _method(_AllCalls.contenders)
    leader = _method(_AllCalls.leader)
    observe = _generator(_AllCalls.observe)

    push = _method(_AllCalls.push)
    push_job = _method(_AllCalls.push_job)
    put_job = _method(_AllCalls.put_job)
    replace_job = _method(_AllCalls.replace_job)
    cancel_job = _method(_AllCalls.cancel_job)
    get_job = _method(_AllCalls.get_job)
    job_state = _method(_AllCalls.job_state)
    pop = _method(_AllCalls.pop)
    ack = _method(_AllCalls.ack)
    nack = _method(_AllCalls.nack)
    release = _method(_AllCalls.release)
    renew_message = _method(_AllCalls.renew_message)
    cancel_message = _method(_AllCalls.cancel_message)
    cancel_messages = _method(_AllCalls.cancel_messages)
    pause = _method(_AllCalls.pause)
    resume = _method(_AllCalls.resume)
    purge = _method(_AllCalls.purge)
    depth = _method(_AllCalls.depth)
    queues = _method(_AllCalls.queues)
    messages = _method(_AllCalls.messages)
    retry_dead = _method(_AllCalls.retry_dead)
    drop_dead = _method(_AllCalls.drop_dead)
    retry_dead_letters = _method(_AllCalls.retry_dead_letters)
    drop_dead_letters = _method(_AllCalls.drop_dead_letters)
