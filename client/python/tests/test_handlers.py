"""A job is acknowledged, and a transaction committed, only after its function has run to its end."""

import asyncio
import inspect
import logging
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from multiprocessing.pool import ThreadPool
from typing import Any

import kvd
from support import ENDPOINTS, Case, until


def generator(_: object) -> Iterator[None]:
    yield


async def async_generator(_: object) -> AsyncIterator[None]:
    yield


def fail_later(_: object) -> None:
    time.sleep(0.2)
    raise ValueError("late failure")


async def fail_async(argument: object) -> None:
    fail_later(argument)


class Awaitable:
    def __await__(self) -> Any:
        return fail_async(None).__await__()


class TestBlocking(Case):
    new_client: Any = kvd.Client

    def setUp(self) -> None:
        super().setUp()
        self.tested = self.new_client(ENDPOINTS)
        self.threads = ThreadPoolExecutor()
        self.addCleanup(self.threads.shutdown)
        self.pool = ThreadPool(1)
        self.addCleanup(self.pool.terminate)
        logging.disable()
        self.addCleanup(logging.disable, logging.NOTSET)

    def call(self, method: str, *args: Any, **options: Any) -> Any:
        result = getattr(self.tested, method)(*args, **options)
        return asyncio.run(result) if inspect.iscoroutine(result) else result

    def adapt(self, fn: Callable[[Any], Any]) -> Any:
        """Returns fn as the kind of function that the client takes."""
        return fn

    def unfinished(self) -> list[tuple[Callable[[Any], Any], str]]:
        """Returns functions whose work fails or never runs, each with its error."""
        not_awaited = "needs a plain function" if self.new_client is kvd.Client else "late failure"
        return [
            (lambda x: generator(x), "lazy generator"),
            (lambda x: async_generator(x), "lazy async_generator"),
            (lambda x: map(fail_later, [x]), "lazy map"),
            (lambda x: self.threads.map(fail_later, [x]), "lazy generator"),
            (lambda x: self.threads.submit(fail_later, x), "late failure"),
            (lambda x: self.threads.submit(generator, x), "lazy generator"),
            (lambda x: [self.threads.submit(id, x), self.threads.submit(fail_later, x)], "late failure"),
            (lambda x: [[self.threads.submit(id, x)], [self.threads.submit(fail_later, x)]], "late failure"),
            (lambda x: {"a": self.threads.submit(fail_later, x)}, "late failure"),
            (lambda x: {"a": self.threads.submit(fail_later, x)}.values(), "late failure"),
            (lambda x: self.pool.apply_async(fail_later, [x]), "late failure"),
            (lambda x: fail_async(x), not_awaited),
            (lambda x: Awaitable(), not_awaited),
        ]

    def work_until(self, handler: Callable[[Any], Any], condition: Callable[[], object]) -> None:
        stop = threading.Event()
        worker = self.threads.submit(self.call, "work", self.name, self.adapt(handler), stop=stop, max_attempts=1)
        try:
            until(condition)
        finally:
            stop.set()
            worker.result()

    def test_generator_takes_no_job(self) -> None:
        self.client.push(self.name, "")
        for handler in generator, async_generator, partial(generator):
            self.assertRaisesRegex(TypeError, "generator", self.call, "work", self.name, handler)
            self.assertRaises(TypeError, self.call, "transact", handler)
        self.assertEqual(self.pop(self.name).attempts, 1)

    def test_unfinished_job_is_kept(self) -> None:
        cases = self.unfinished()
        for index in range(len(cases)):
            self.client.push(self.name, str(index))

        def is_done() -> bool:
            depth = self.client.depth(self.name)
            return depth.waiting + depth.taken == 0

        self.work_until(lambda job: cases[int(job.text)][0](job), is_done)
        reasons = {int(letter.text): letter.reason for letter in self.client.messages(self.name, "dead")}
        for index, (_, error) in enumerate(cases):
            self.assertIn(error, reasons.get(index) or "the job was acknowledged", index)

    def test_returned_outcome_counts_as_raised(self) -> None:
        handlers: dict[str, Callable[[], object]] = {
            "snooze": lambda: kvd.Snooze(600),
            "snooze in a future": lambda: self.threads.submit(kvd.Snooze, 600),
            "snooze in a list": lambda: [None, self.pool.apply_async(kvd.Snooze, [600])],
            "give up": lambda: kvd.GiveUp("gone"),
            "give up as a class": lambda: kvd.GiveUp,
            "error": lambda: KeyError("k"),
        }
        for name in handlers:
            self.client.push(self.name, name)

        def is_done() -> bool:
            depth = self.client.depth(self.name)
            return depth.waiting + depth.taken == 0

        self.work_until(lambda job: handlers[job.text](), is_done)
        self.assertCountEqual([m.text for m in self.client.messages(self.name, "delayed")], [*handlers][:3])
        self.assertCountEqual([m.text for m in self.client.messages(self.name, "dead")], [*handlers][3:])

    def test_job_is_kept_until_its_future_is_done(self) -> None:
        def count_taken() -> None:
            time.sleep(0.5)
            taken.append(self.client.depth(self.name).taken)

        taken: list[int] = []
        self.client.push(self.name, "")
        self.work_until(lambda job: self.threads.submit(count_taken), lambda: taken)
        self.assertEqual((taken, self.client.depth(self.name)), ([1], kvd.Depth(0, 0, 0, 0)))

    def test_unfinished_transaction_writes_nothing(self) -> None:
        def run(tx: kvd.Transaction) -> Any:
            tx.put(self.name, "")
            return fn(tx)

        for fn, error in self.unfinished():
            self.assertRaisesRegex(Exception, error, self.call, "transact", self.adapt(run))
        self.assertIsNone(self.value(self.name))

    def test_transaction_waits_for_its_future(self) -> None:
        def write_later(tx: kvd.Transaction) -> None:
            time.sleep(0.2)
            tx.put(self.name, "late")

        self.call("transact", self.adapt(lambda tx: self.threads.submit(write_later, tx)))
        self.assertEqual(self.value(self.name), b"late")


class TestAsync(TestBlocking):
    new_client = kvd.AsyncClient

    def adapt(self, fn: Callable[[Any], Any]) -> Any:
        async def adapted(argument: Any) -> Any:
            return fn(argument)

        return adapted

    def unfinished(self) -> list[tuple[Callable[[Any], Any], str]]:
        return [*super().unfinished(), (lambda x: asyncio.create_task(fail_async(x)), "late failure")]


class TestHold(Case):
    def test_is_no_decorator(self) -> None:
        holding: Any = self.client.hold(self.name, 30)
        self.assertRaises(TypeError, holding, generator)
