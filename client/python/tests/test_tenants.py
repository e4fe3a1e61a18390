"""A worker for the queues under a prefix, against real nodes."""

import threading

import kvd
from support import ENDPOINTS, Case, until
from workers import WorkerCase


class TestBlocking(WorkerCase, Case):
    def setUp(self) -> None:
        super().setUp()
        self.tested = self.new_client(ENDPOINTS)
        self.prefix = f"{self.name}/"

    def push(self, tenants: int, count: int) -> list[str]:
        names = [f"{self.prefix}{{{i}}}" for i in range(tenants)]
        self.client.txn([{"push": {"queue": name, "value": name}} for name in names * count])
        return names

    def test_each_queue_stays_within_its_limit(self) -> None:
        async def handle(job: kvd.Job) -> None:
            seen.append((job.queue, job.text))
            await self.until(proceed.is_set)

        seen: list[tuple[str, str]] = []
        proceed = threading.Event()
        names = self.push(tenants=8, count=3)
        with self.working(self.tested, self.prefix, handle, as_prefix=True, max_in_flight=2, concurrency=30):
            until(lambda: len(seen) >= 16)
            self.assertEqual([self.client.depth(name).taken for name in names], [2] * 8)
            self.assertIsNone(self.client.pop(names[0], max_in_flight=2))
            later = f"{self.prefix}later"
            self.client.push(later, later)
            until(lambda: (later, later) in seen)
            proceed.set()
            until(lambda: not self.client.queues(self.prefix))
        self.assertEqual(sorted(seen), sorted((name, name) for name in [*names * 3, later]))

    def test_dead_letters_are_acknowledged_in_a_transaction(self) -> None:
        async def give_up(job: kvd.Job) -> None:
            raise kvd.GiveUp("declined")

        async def record(job: kvd.Job) -> None:
            def commit(tx: kvd.Transaction) -> None:
                tx.put(job.text, job.queue)
                tx.ack(job.queue, job)

            self.client.transact(commit)

        names = self.push(tenants=4, count=1)
        with self.working(self.tested, self.prefix, give_up, as_prefix=True, concurrency=4):
            until(lambda: all(self.client.depth(name).dead for name in names))
        self.stop.clear()
        with self.working(self.tested, self.prefix, record, as_prefix=True, dead=True):
            until(lambda: not self.client.queues(self.prefix))
        self.assertEqual([self.value(name) for name in names], [f"{name}/.dead".encode() for name in names])


class TestAsync(TestBlocking):
    new_client = kvd.AsyncClient
