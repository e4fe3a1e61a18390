"""Named jobs, due times, and the reasons of dead letters."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta, timezone
from typing import Any

import kvd
from support import ENDPOINTS, NAMES, Case, until


class TestJobs(Case):
    def test_life_of_a_name(self) -> None:
        client, queue = self.client, self.name
        self.assertTrue(client.push_job(queue, "a", "first", delay="1h"))
        self.assertFalse(client.push_job(queue, "a", "second"))
        self.assertEqual(client.job_state(queue, "a"), "pending")
        self.assertTrue(client.replace_job(queue, "a", "third"))

        job = self.pop(queue)
        self.assertEqual((job.text, client.job_state(queue, "a")), ("third", "taken"))
        self.assertFalse(client.cancel_job(queue, "a"))
        self.assertFalse(client.replace_job(queue, "a", "fourth"))
        client.ack(queue, job)
        self.assertEqual((client.job_state(queue, "a"), client.depth(queue)), ("none", kvd.Depth(0, 0, 0, 0)))

    def test_any_name(self) -> None:
        self.client.transact(lambda tx: [tx.push_job(self.name, name, "") for name in NAMES])
        self.assertCountEqual([m.name for m in self.client.messages(self.name)], NAMES)
        for name in NAMES:
            self.assertTrue(self.client.cancel_job(self.name, name), name)

    def test_results_survive_a_lost_response(self) -> None:
        self.proxy.script = ["drop response", "forward"] * 3
        self.assertTrue(self.proxied.push_job(self.name, "a", ""))
        pushed = self.proxied.transact(lambda tx: [tx.push_job(self.name, name, "") for name in "ab"])
        self.assertEqual([result.value for result in pushed], [False, True])
        self.assertTrue(self.proxied.cancel_job(self.name, "a"))

    def test_transaction_sees_its_own_jobs(self) -> None:
        async def run(tx: kvd.AsyncTransaction) -> list[object]:
            tx.put(queue, "")
            return [
                await tx.cancel_job(queue, "a"), tx.push_job(queue, "a", "1"), tx.push_job(queue, "a", "2"),
                await tx.cancel_job(queue, "a"), await tx.cancel_job(queue, "a"), tx.replace_job(queue, "a", "3"),
                tx.increment(queue + "n", 0),
            ]

        queue = self.name
        results = asyncio.run(kvd.AsyncClient(ENDPOINTS).transact(run))
        self.assertEqual([bool(result) for result in results], [False, True, False, True, False, True, False])
        self.assertEqual([m.text for m in self.client.messages(queue)], ["3"])

    def test_cancel_sees_an_ack(self) -> None:
        def run(tx: kvd.Transaction) -> list[object]:
            tx.push_job(queue, "a", "ignored")
            tx.ack(queue, job)
            return [
                tx.cancel_job(queue, "a"), tx.push_job(queue, "a", ""), tx.cancel_job(queue, "a"),
                tx.push_job(queue, "b", ""), tx.cancel_job(queue, "b"),
            ]

        queue = self.name
        self.client.push_job(queue, "a", "")
        self.client.nack(queue, self.pop(queue))
        job = self.pop(queue)
        self.client.push_job(queue, "b", "")
        self.pop(queue)
        self.assertEqual([bool(result) for result in self.client.transact(run)], [False, True, True, False, False])
        self.assertEqual([self.client.job_state(queue, name) for name in "ab"], ["none", "taken"])

    def test_pop_wins_before_the_commit_of_a_cancel(self) -> None:
        def pay(tx: kvd.Transaction) -> None:
            seen.append(tx.cancel_job(self.name, "a"))
            if seen[-1]:
                tx.put(self.name, "paid")
                self.pop(self.name)

        seen: list[bool] = []
        self.client.push_job(self.name, "a", "")
        self.client.transact(pay)
        self.assertEqual((seen, self.value(self.name)), ([True, False], None))

    def test_due_times(self) -> None:
        due = datetime.now(timezone(timedelta(hours=5))) + timedelta(hours=1)
        self.client.push(self.name, "later", at=due)
        self.client.transact(lambda tx: tx.push(self.name, "later", at=due))
        self.client.txn([{"push": {"queue": self.name, "value": "later", "at": due}}])
        self.client.push(self.name, "now", at=due - timedelta(days=1))

        self.assertEqual(self.pop(self.name).text, "now")
        times = [datetime.fromisoformat(f"{m.due:.19}+00:00") for m in self.client.messages(self.name, "delayed")]
        self.assertEqual([abs(time - due) < timedelta(seconds=2) for time in times], [True] * 3, times)

    def test_mistakes_send_nothing(self) -> None:
        mistakes: dict[str, Any] = {
            "must be a datetime": {"name": "a", "at": 900},
            "no time zone": {"name": "a", "at": datetime.now()},
            "mutually exclusive": {"name": "a", "at": datetime.now(timezone.utc), "delay": 1},
            "must not be empty": {"name": ""},
            "must be a str": {"name": None},
        }
        for message, arguments in mistakes.items():
            with self.subTest(message), self.assertRaisesRegex((TypeError, ValueError), message):
                self.proxied.push_job(self.name, value="", **arguments)
        self.assertEqual(self.proxy.requests, [])

    def test_long_reason(self) -> None:
        self.client.push(self.name, "")
        self.client.nack(self.name, self.pop(self.name), max_attempts=1, reason="\udcff" + "é" * 5_000_000)
        self.assertEqual(self.client.messages(self.name, "dead")[0].reason, "?" + "é" * 511)

    def test_workers_supply_the_reason(self) -> None:
        def charge(job: kvd.Job) -> None:
            raise ValueError(f"<declined> {job.attempts}")

        async def charge_async(job: kvd.Job) -> None:
            charge(job)

        stop = threading.Event()
        options: dict[str, Any] = {"stop": stop, "max_attempts": 2, "backoff": 0}
        queues = self.name, self.name + "async"
        with self.assertLogs("kvd"), ThreadPoolExecutor() as threads:
            threads.submit(self.client.work, queues[0], charge, **options)
            threads.submit(lambda: asyncio.run(kvd.AsyncClient(ENDPOINTS).work(queues[1], charge_async, **options)))
            try:
                for queue in queues:
                    self.client.push(queue, "")
                    until(lambda: self.client.depth(queue).dead)
                    self.assertEqual(self.client.messages(queue, "dead")[0].reason, "ValueError: <declined> 2")
            finally:
                stop.set()
