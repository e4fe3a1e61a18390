"""Where a worker runs its loop, its requests and its handlers: in tasks, or on threads."""

import asyncio
import contextvars
import math
import signal
import sys
import threading
from collections import deque
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from queue import SimpleQueue
from typing import Any, Protocol

from ._blocking import _ThreadBell
from ._forks import _exit_child, _process
from ._runtime import _CLEANUP_TIMEOUT, _Runtime, _run

_STOP_WAIT = 3  # seconds for which a shutdown waits for the aborted handlers of named jobs

_Work = Callable[[], Coroutine[Any, Any, None]]
_Done = Callable[[BaseException | None], None]  # gets what the work has raised


class _Loop(Protocol):
    async def run(self) -> None:
        """Returns when the worker has shut down. After a CancelledError, it can be called again."""

    def interrupt(self, waits_for_handlers: bool) -> None:
        """Stops the worker, and aborts its handlers. Any thread may call it."""


class _Execution(Protocol):
    def abort(self, is_forced: bool) -> None:
        """Cancels a task. Blocking code does not expect that, so it gets an exception only if is_forced is set."""


class _Runner(Protocol):
    """Each has a method supervise, which runs a loop, and shuts it down if the caller is interrupted or canceled."""

    uses_caller: bool  # the handlers run on the thread that has called supervise

    def start_request(self, work: _Work, done: _Done) -> None: ...

    def start_handler(self, work: _Work, done: _Done) -> _Execution:
        """Calls done exactly once, on the handler's thread."""


class _ForeignExit(SystemExit):
    """Some task has called sys.exit, and asyncio.run has therefore canceled all others."""


def _child_ending(failure: BaseException | None) -> BaseException:
    """A child that a handler has forked must not settle its parent's job, and has no worker to return to."""
    return SystemExit() if failure is None else failure


class _TaskRunner:
    uses_caller = False

    def __init__(self, runtime: _Runtime) -> None:
        self._runtime = runtime
        self._tasks: set[_Task] = set()  # a loop has only weak references to its tasks

    async def supervise(self, loop: _Loop) -> None:
        process = _process()
        try:
            await loop.run()
        except asyncio.CancelledError:
            if _process() != process:
                raise
            loop.interrupt(waits_for_handlers=True)
            await self._runtime.shielded(loop.run())
            raise

    def start_request(self, work: _Work, done: _Done) -> None:
        self.start_handler(work, done)

    def start_handler(self, work: _Work, done: _Done) -> _Execution:
        return _Task(work, done, self._tasks)


class _Task:
    def __init__(self, work: _Work, done: _Done, tasks: set["_Task"]) -> None:
        self._done: _Done | None = done
        self._tasks = tasks
        self._task = asyncio.create_task(self._execute(work))
        self._task.add_done_callback(self._forget)
        tasks.add(self)

    async def _execute(self, work: _Work) -> None:
        process, failure = _process(), None
        try:
            await work()
        except (GeneratorExit, asyncio.CancelledError):
            raise
        except BaseException as error:
            failure = error
        if _process() != process:
            _exit_child(_child_ending(failure))
        self._finish(failure)

    def _finish(self, error: BaseException | None) -> None:
        done, self._done = self._done, None
        if done:
            done(error)

    def _forget(self, task: "asyncio.Task[None]") -> None:
        """Reports a cancellation. By now, the worker knows whether the end of asyncio.run has canceled it too."""
        self._tasks.discard(self)
        handled = sys.exc_info()[1]
        try:
            task.result()
        except asyncio.CancelledError as error:
            self._finish(_ForeignExit(handled.code) if isinstance(handled, SystemExit) else error)

    def abort(self, is_forced: bool) -> None:
        self._task.cancel()


class _Aborted(BaseException):
    """Raised in a blocking handler. Like KeyboardInterrupt, it is not caught by "except Exception"."""


class _Call:
    """Work for a thread."""

    def __init__(self, work: _Work, done: _Done) -> None:
        self._work = work
        self._done = done
        self._lock = threading.Lock()  # guards the fields below
        self._thread: int | None = None  # while it may be aborted
        self._was_aborted = False

    def execute(self) -> BaseException | None:
        """Returns what the work has raised. In a child that the work has forked, it raises that instead."""
        process, failure = _process(), None
        try:
            try:
                self._thread = threading.get_ident()
                _run(self._work())
            finally:
                self._end_aborts()
        except BaseException as error:
            self._end_aborts()  # the exception may have hit the first call
            failure = error
        if _process() != process:
            raise _child_ending(failure)
        self._done(failure)
        return failure

    def _end_aborts(self) -> None:
        with self._lock:
            self._thread = None
            if self._was_aborted:
                _raise_in(threading.get_ident(), None)

    def abort(self, is_forced: bool) -> None:
        with self._lock:
            if not is_forced or self._thread is None:
                return
            self._was_aborted = True
            _raise_in(self._thread, _Aborted)
            if self._thread == threading.main_thread().ident and _WAKE and signal.getsignal(_WAKE) is _on_wake:
                signal.pthread_kill(self._thread, _WAKE)


def _raise_in(thread: int, error: type[BaseException] | None) -> None:
    """Raises the error at the thread's next Python instruction. None withdraws one that is still pending."""
    import ctypes  # some builds of Python lack it, and only this needs it

    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread), ctypes.py_object(error) if error else None)


_WAKE = getattr(signal, "SIGURG", None)  # ignored by default, and absent on Windows


def _on_wake(*_: object) -> None:
    """A signal makes the main thread leave a system call to run this, where it meets its pending exception."""


@contextmanager
def _wakeable() -> Iterator[None]:
    is_main = threading.current_thread() is threading.main_thread()
    if not _WAKE or not is_main or signal.getsignal(_WAKE) != signal.SIG_DFL:
        yield
        return
    signal.signal(_WAKE, _on_wake)
    try:
        yield
    finally:
        signal.signal(_WAKE, signal.SIG_DFL)


class _Threads:
    """Runs each call without delay. Unlike a ThreadPoolExecutor's, its threads do not keep the process alive."""

    def __init__(self) -> None:
        self._context = contextvars.copy_context()
        self._calls: SimpleQueue[_Call | None] = SimpleQueue()
        self._idle: deque[None] = deque()  # an atomic count of the threads that no call has claimed

    def submit(self, call: _Call) -> None:
        if self._idle:
            self._idle.pop()
        else:
            threading.Thread(target=self._serve, name="kvd worker", daemon=True).start()
        self._calls.put(call)

    def _serve(self) -> None:
        process = _process()
        while call := self._calls.get():
            try:
                self._context.copy().run(call.execute)
            except BaseException as error:
                if _process() != process:
                    _exit_child(error)
                raise
            del call  # an idle thread must not retain a payload
            self._idle.append(None)
        self.close()

    def close(self) -> None:
        """Each thread exits after its call, and passes this on."""
        self._calls.put(None)


class _ThreadRunner:
    """With uses_caller, the calling thread runs the handlers, so they can use what is bound to that thread."""

    def __init__(self, uses_caller: bool) -> None:
        self._threads = _Threads()
        self.uses_caller = uses_caller
        self._for_caller: deque[_Call | None] = deque()  # None once the loop has ended
        self._caller_bell = _ThreadBell()

    def supervise(self, loop: _Loop) -> None:
        failures: list[BaseException | None] = []
        ended, process = _ThreadBell(), _process()

        def end(failure: BaseException | None) -> None:
            self._threads.close()
            failures.append(failure)
            self._pass_to_caller(None)
            ended.ring()

        try:
            threading.Thread(target=_Call(loop.run, end).execute, name="kvd worker", daemon=True).start()
            with _wakeable():
                while self._serve_next():
                    pass
        except BaseException:  # from a signal handler, such as KeyboardInterrupt, or in a forked child
            if _process() == process:
                loop.interrupt(waits_for_handlers=False)
                _run(ended.wait(_STOP_WAIT + 2 * _CLEANUP_TIMEOUT))
            raise
        if failures[0]:
            raise failures[0]

    def _pass_to_caller(self, call: _Call | None) -> None:
        self._for_caller.append(call)
        self._caller_bell.ring()

    def _serve_next(self) -> bool:
        while not self._for_caller:
            _run(self._caller_bell.wait(math.inf))
        call = self._for_caller.popleft()
        if call is None:
            return False
        failure = call.execute()
        if isinstance(failure, KeyboardInterrupt):
            raise failure
        return True

    def start_request(self, work: _Work, done: _Done) -> None:
        self._threads.submit(_Call(work, done))

    def start_handler(self, work: _Work, done: _Done) -> _Execution:
        call = _Call(work, done)
        if self.uses_caller:
            self._pass_to_caller(call)
        else:
            self._threads.submit(call)
        return call
