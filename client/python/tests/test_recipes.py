"""With slow handlers, concurrent producers and no failure, each recipe for jobs has each side effect once."""

import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import TypeVar

import kvd
from checkout import expire_order, pay_order, place_order
from fanin import run_parts, start_batch
from ordered import run_in_order, submit
from reconciler import run_reconciler, set_spec
from recurring import run_recurring
from result import await_result, run_tasks
from support import Case, until
from throttle import send_emails
from worker import run_worker

T = TypeVar("T")
ITEMS = [f"{producer}{i}" for producer in "abc" for i in range(4)]


def produce(step: Callable[[str], T]) -> list[T]:
    """Each of three producers passes its items in order."""

    def run(producer: str) -> list[T]:
        results = []
        for item in ITEMS:
            if item[0] == producer:
                results.append(step(item))
                time.sleep(0.05)
        return results

    with ThreadPoolExecutor(3) as threads:
        return [result for results in threads.map(run, "abc") for result in results]


class TestEffects(Case):
    def setUp(self) -> None:
        super().setUp()
        self.stop = threading.Event()
        self.effects: list[str] = []

    def perform(self, item: str) -> str:
        self.effects.append(item)
        time.sleep(0.1)
        return item.upper()

    def perform_only(self, item: str) -> None:
        self.perform(item)

    @contextmanager
    def working(self, queue: str, run: Callable[[], None]) -> Iterator[None]:
        """Runs two workers until the queue is empty."""
        with ThreadPoolExecutor(2) as threads:
            workers = [threads.submit(run) for _ in range(2)]
            try:
                yield
                until(lambda: self.client.depth(queue) == kvd.Depth(0, 0, 0, 0))
            finally:
                self.stop.set()
        for worker in workers:
            worker.result()

    def test_ordered(self) -> None:
        def record(tx: kvd.Transaction, customer: str, task: str) -> None:
            tx.increment(f"app/tasks/{customer}")

        def run() -> None:
            run_in_order(self.client, self.stop, lambda _, task: self.perform_only(task), record)

        with self.working("customers", run):
            produce(lambda item: submit(self.client, "acme", item))
        self.assertEqual([item for producer in "abc" for item in self.effects if item[0] == producer], ITEMS)
        self.assertEqual(self.value("app/tasks/acme"), b"12")

    def test_worker(self) -> None:
        with self.working("jobs", lambda: run_worker(self.client, self.stop, self.perform_only)):
            produce(lambda item: self.client.push("jobs", item))
        self.assertEqual((sorted(self.effects), {self.value(f"app/done/{item}") for item in ITEMS}), (ITEMS, {b"1"}))

    def test_throttle(self) -> None:
        with self.working("emails", lambda: send_emails(self.client, self.stop, self.perform_only)):
            produce(lambda item: self.client.push("emails", item))
        self.assertEqual(sorted(self.effects), ITEMS)

    def test_fan_in(self) -> None:
        with self.working("parts", lambda: run_parts(self.client, self.stop, self.perform)):
            produce(lambda item: start_batch(self.client, item[1], [producer + item[1] for producer in "abc"]))
        self.assertEqual((sorted(self.effects), self.client.depth("merges").waiting), (ITEMS, 4))

    def test_result(self) -> None:
        with self.working("tasks", lambda: run_tasks(self.client, self.stop, self.perform)):
            results = produce(lambda item: await_result(self.client, item[1], "x" + item[1], wait=60))
        self.assertEqual((self.effects, results), (["x0", "x1", "x2", "x3"], ["X0", "X1", "X2", "X3"] * 3))

    def test_reconciler(self) -> None:
        def run() -> None:
            run_reconciler(self.client, self.stop, lambda _, spec: self.perform_only(spec))

        with self.working("objects", run):
            produce(lambda item: set_spec(self.client, "web", item))
        self.assertEqual(set(Counter(self.effects).values()), {1})
        self.assertEqual(self.effects[-1].encode(), self.value("app/specs/web"))

    def test_recurring(self) -> None:
        def tick(tx: kvd.Transaction, due: int) -> None:
            self.perform(str(due))

        with self.working("no queue", lambda: run_recurring(self.client, self.stop, self.name, 1, tick)):
            until(lambda: len(self.effects) >= 3)
        self.assertEqual(set(Counter(self.effects).values()), {1})

    def test_checkout(self) -> None:
        def expire(job: kvd.Job) -> None:
            self.perform(job.name or "")
            expire_order(self.client, job)

        def buy(order: str) -> bool:
            place_order(self.client, order, "tea", timeout=0)
            return pay_order(self.client, order)

        self.client.put("app/stock/tea", "12")
        with self.working("timeouts", lambda: self.client.work("timeouts", expire, stop=self.stop)):
            paid = produce(buy)
        self.assertEqual(sorted(self.effects), [item for item, is_paid in zip(ITEMS, paid) if not is_paid])
        self.assertEqual(self.value("app/stock/tea"), str(12 - sum(paid)).encode())
