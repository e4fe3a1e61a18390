"""Runs one handler, written as a coroutine, in a worker of either client."""

import asyncio
import logging
import threading
import time
import unittest
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import kvd
from kvd._runtime import _run

Handler = Callable[[kvd.Job], Coroutine[Any, Any, object]]


class WorkerCase(unittest.TestCase):
    """A subclass that sets new_client to AsyncClient repeats the tests with asyncio."""

    new_client: Any = kvd.Client

    def setUp(self) -> None:
        super().setUp()
        self.stop = threading.Event()
        self.logs: list[str] = []
        recorder = logging.Handler()
        vars(recorder)["emit"] = lambda record: self.logs.append(record.getMessage())
        logging.getLogger("kvd").addHandler(recorder)
        self.addCleanup(logging.getLogger("kvd").removeHandler, recorder)

    def work(self, client: Any, queue: str, handler: Handler, **options: Any) -> None:
        if self.new_client is kvd.Client:
            client.work(queue, lambda job: _run(handler(job)), stop=self.stop, **options)
        else:
            asyncio.run(client.work(queue, handler, stop=self.stop, **options))

    @contextmanager
    def working(self, client: Any, queue: str, handler: Handler, **options: Any) -> Iterator["Future[None]"]:
        with ThreadPoolExecutor(1) as threads:
            worker = threads.submit(self.work, client, queue, handler, **options)
            try:
                yield worker
            finally:
                self.stop.set()
        worker.result()

    async def until(self, condition: Callable[[], object]) -> None:
        """Waits in a handler."""
        deadline = time.monotonic() + 60
        while not condition():
            assert time.monotonic() < deadline, "the condition has not become true"
            if self.new_client is kvd.Client:
                time.sleep(0.02)
            else:
                await asyncio.sleep(0.02)

    async def ignore_aborts_until(self, condition: Callable[[], object]) -> None:
        while True:
            try:
                return await self.until(condition)
            except AssertionError:
                raise
            except BaseException:
                pass
