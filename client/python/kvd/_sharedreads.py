"""Lets the concurrent reads of a transaction share a request."""

import asyncio
import threading
from collections.abc import Awaitable, Callable, Sequence
from typing import Generic, TypeVar

from ._runtime import _T

_Item = TypeVar("_Item")


class _ThreadLock:
    """Stands in for asyncio.Lock in the blocking client."""

    def __init__(self) -> None:
        self._lock = threading.Lock()

    async def __aenter__(self) -> None:
        self._lock.acquire()

    async def __aexit__(self, *exception: object) -> None:
        self._lock.release()


class _SharedReads(Generic[_Item, _T]):
    """Reads each item once. One request is in flight, and the next one has all items that were wanted meanwhile."""

    def __init__(self, fetch: Callable[[list[_Item]], Awaitable[Sequence[_T]]], is_async: bool) -> None:
        self._fetch = fetch
        self._is_async = is_async
        self._turn: asyncio.Lock | _ThreadLock = asyncio.Lock() if is_async else _ThreadLock()
        self._wanted: dict[_Item, None] = {}
        self._found: dict[_Item, _T] = {}
        self._failure: Exception | None = None  # it fails the attempt, so no other read repeats the request

    def remember(self, item: _Item, found: _T) -> None:
        """Adds an item that the caller has read and validates itself."""
        self._found.setdefault(item, found)

    async def read(self, items: Sequence[_Item]) -> list[_T]:
        self._wanted.update(dict.fromkeys(items))
        async with self._turn:
            if any(item not in self._found for item in items):
                await self._fetch_wanted()
        return [self._found[item] for item in items]

    async def _fetch_wanted(self) -> None:
        if self._failure:
            raise self._failure
        if self._is_async:
            await asyncio.sleep(0)  # the other tasks of a gather add their items

        # The items stay wanted until they are found, so a read that is canceled leaves them to the next one.
        wanted = list(self._wanted)
        unread = [item for item in wanted if item not in self._found]
        try:
            self._found.update(zip(unread, await self._fetch(unread), strict=True))
        except Exception as error:
            self._failure = error
            raise
        for item in wanted:
            del self._wanted[item]
