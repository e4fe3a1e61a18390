"""Runs the functions of an application to their end. A function that has returned may not have done its work yet."""

import asyncio
import inspect
from collections.abc import Awaitable, Callable, ValuesView
from concurrent.futures import Future
from multiprocessing.pool import AsyncResult
from typing import Any

from ._deferred import Deferred
from ._outcomes import GiveUp, Snooze

_NEEDS_ASYNC_CLIENT = "Client needs a plain function: use AsyncClient for async functions"
_COLLECTIONS = (list, tuple, set, dict, ValuesView)


def _to_completion(fn: Callable[[Any], Any], is_async: bool) -> Callable[[Any], Awaitable[Any]]:
    """Returns a function that calls fn, and fails or succeeds only with the work that fn has returned."""
    if not callable(fn):
        raise TypeError(f"expected a function, not {type(fn).__name__}")
    if inspect.isgeneratorfunction(fn) or inspect.isasyncgenfunction(fn):
        raise TypeError("the function is a generator, so a call would not run it: remove its yield")
    if inspect.iscoroutinefunction(fn) and not is_async:
        raise TypeError(_NEEDS_ASYNC_CLIENT)

    async def call(argument: Any) -> Any:
        return await _complete(fn(argument), is_async)

    return call


def _to_handler(fn: Callable[[Any], Any], is_async: bool) -> Callable[[Any], Awaitable[None]]:
    """Like _to_completion, but raises an outcome that fn has returned, as a handler does in Go."""
    complete = _to_completion(fn, is_async)

    async def handle(job: Any) -> None:
        result = await complete(job)
        if isinstance(result, Exception):
            raise result
        if result is not None:
            _raise_outcome(result)

    return handle


def _raise_outcome(result: Any) -> None:
    """Looks into collections, and into the futures that _complete has waited for."""
    for item in _flatten(result):
        if isinstance(item, (Snooze, GiveUp)) or item is Snooze or item is GiveUp:
            raise item
        if isinstance(item, (Future, asyncio.Future)):
            _raise_outcome(item.result())
        elif isinstance(item, AsyncResult):
            _raise_outcome(item.get())


async def _complete(result: Any, is_async: bool) -> Any:
    """Returns the result once its work is done. A coroutine cannot be awaited again, so its result takes its place."""
    if result is None:
        return None
    if not isinstance(result, _COLLECTIONS):
        return await _complete_one(result, is_async)

    # Even after a failure it waits for the rest, which would otherwise overlap with a retry.
    failures = []
    for item in _flatten(result):
        try:
            await _complete_one(item, is_async)
        except Exception as error:
            failures.append(error)
    if failures:
        raise failures[0]
    return result


def _flatten(result: Any) -> list[Any]:
    """Returns each item of nested collections once, even if they contain themselves."""
    items, seen = [result], {id(result)}
    for item in items:
        contents = item.values() if isinstance(item, dict) else ()
        for inner in (*item, *contents) if isinstance(item, _COLLECTIONS) else ():
            if id(inner) not in seen:
                seen.add(id(inner))
                items.append(inner)
    return [item for item in items if not isinstance(item, _COLLECTIONS)]


async def _complete_one(result: Any, is_async: bool) -> Any:
    if inspect.isgenerator(result) or inspect.isasyncgen(result) or isinstance(result, (map, filter)):
        raise TypeError(f"the function has returned a lazy {type(result).__name__} without running it: use a loop")

    if isinstance(result, Future):
        outcome = await asyncio.wrap_future(result) if is_async else result.result()
    elif isinstance(result, AsyncResult):
        outcome = await asyncio.to_thread(result.get) if is_async else result.get()
    elif isinstance(result, Deferred) or not inspect.isawaitable(result):
        return result
    elif is_async:
        outcome = await result
    else:
        if inspect.iscoroutine(result):
            result.close()
        raise TypeError(_NEEDS_ASYNC_CLIENT)

    outcome = await _complete(outcome, is_async)
    return outcome if inspect.iscoroutine(result) else result
