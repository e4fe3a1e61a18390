"""A job can be seen and steered."""

import asyncio
import inspect
import os
import pickle
import socket
from datetime import datetime, timezone
from typing import Any
from unittest import mock

import kvd
from support import ENDPOINTS, Case, until
from workers import WorkerCase

EMPTY = kvd.Depth(0, 0, 0, 0)
WORKER = f"{socket.gethostname()}:{os.getpid()}"


class TestBlocking(WorkerCase, Case):
    def setUp(self) -> None:
        super().setUp()
        self.tested = self.new_client(ENDPOINTS)

    def call(self, method: str, *args: Any, **options: Any) -> Any:
        """Calls a method on the test's queue."""
        result = getattr(self.tested, method)(self.name, *args, **options)
        return asyncio.run(result) if inspect.iscoroutine(result) else result

    def push(self, count: int) -> None:
        self.client.txn([{"push": {"queue": self.name, "value": str(i)}} for i in range(count)])

    def kill_next(self, reason: str = "") -> None:
        self.client.nack(self.name, self.pop(self.name), max_attempts=1, reason=reason)

    def test_put_replaces_a_pending_job(self) -> None:
        self.assertIsNone(self.call("get_job", "a/b c"))
        self.assertEqual(self.call("put_job", "a/b c", "old"), "none")
        due = datetime(2100, 1, 1, tzinfo=timezone.utc)
        self.assertEqual(self.call("put_job", "a/b c", b"\xff", priority=7, at=due), "pending")
        job = self.call("get_job", "a/b c")
        self.assertEqual((job.state, job.value, job.attempts, job.priority, job.next), ("pending", b"\xff", 0, 7, None))
        self.assertRegex(job.due, "^2100-01-01T")
        self.assertEqual([m.push_id for m in self.call("messages", "delayed")], [job.push_id])

    def test_put_during_a_run_is_not_lost(self) -> None:
        async def handle(job: kvd.Job) -> None:
            seen.append((job.name, job.text, job.priority))
            await self.until(lambda: changed)

        seen: list[tuple[str | None, str, int | None]] = []
        changed = False
        self.call("put_job", "page", "1", priority=2)
        with self.working(self.tested, self.name, handle, concurrency=2):
            until(lambda: seen)
            self.assertEqual([self.call("put_job", "page", text, priority=3) for text in "23"], ["taken"] * 2)
            job = self.call("get_job", "page")
            self.assertEqual((job.state, job.text, job.attempts, job.worker), ("taken", "1", 1, WORKER))
            self.assertEqual((job.next.text, job.next.priority), ("3", 3))
            self.assertEqual([(m.name, m.worker) for m in self.call("messages", "taken")], [("page", WORKER)])
            changed = True
            until(lambda: self.call("get_job", "page") is None)
        self.assertEqual(seen, [("page", "1", 2), ("page", "3", 3)])

    def test_last_error_is_shown_in_every_state(self) -> None:
        async def handle(job: kvd.Job) -> None:
            reasons.append(pickle.loads(pickle.dumps(job)).reason)
            raise ValueError("second")

        reasons: list[str | None] = []
        self.call("push_job", "mail", "", priority=4)
        self.call("nack", self.pop(self.name), reason="first")
        self.assertEqual([m.reason for m in (self.call("get_job", "mail"), *self.call("messages"))], ["first"] * 2)
        message = self.call("pop", 30)
        self.assertEqual((message.name, message.priority, message.reason), ("mail", 4, "first"))
        self.call("release", message)
        with self.working(self.tested, self.name, handle, max_attempts=2):
            until(lambda: self.call("depth").dead)
        self.assertEqual(reasons, ["first"])
        self.assertEqual([(m.name, m.reason) for m in self.call("messages", "dead")], [("mail", "ValueError: second")])

    def test_cancel_aborts_a_running_job(self) -> None:
        async def handle(job: kvd.Job) -> None:
            jobs[job.text] = job
            await self.until(lambda: job.lost)

        jobs: dict[str, kvd.Job] = {}
        self.call("push_job", "named", "named")
        single, bulk = self.call("push", "single"), self.call("push", "bulk")
        with self.working(self.tested, self.name, handle, concurrency=3, visibility=12):
            until(lambda: len(jobs) == 3)
            self.assertFalse(self.call("cancel_job", "named"))
            with self.assert_fails("in_flight"):
                self.call("cancel_message", single)
            self.assertEqual(self.call("cancel_messages", [bulk]), kvd.CancelResult(0, [bulk]))

            self.assertTrue(self.call("cancel_job", "named", running=True))
            self.assertTrue(self.call("cancel_message", single, running=True))
            self.assertEqual(self.call("cancel_messages", [bulk], running=True), kvd.CancelResult(1, []))
            until(lambda: sum("was canceled" in line for line in self.logs) == 3)
        self.assertEqual(([job.lost for job in jobs.values()], self.call("depth")), ([True] * 3, EMPTY))

    def test_replacement_keeps_the_priority(self) -> None:
        self.call("push_job", "mail", "", priority=7)
        for method, priority, want in ("replace_job", None, 7), ("put_job", None, 7), ("replace_job", 0, 0):
            self.call(method, "mail", "", priority=priority)
            self.assertEqual(self.call("get_job", "mail").priority, want)

    def test_list_continues_at_its_token(self) -> None:
        self.push(5)
        first = self.call("messages", limit=3)
        rest = pickle.loads(pickle.dumps(self.call("messages", limit=3, token=first.next_token)))
        self.assertEqual(([m.text for m in first + rest], rest.next_token), (list("01234"), None))

    def test_dead_letter_is_given_as_such_or_by_id(self) -> None:
        self.push(4)
        for _ in range(4):
            self.kill_next()
        a, b, c, d = self.call("messages", "dead")
        for method, letter in ("retry_dead", a), ("retry_dead", b.id), ("drop_dead", c), ("drop_dead", d.id):
            self.call(method, letter)
        self.assertEqual(self.call("depth"), kvd.Depth(2, 0, 0, 0))
        self.assertRaises(TypeError, self.call, "retry_dead", None)

    def test_bulk_cancel(self) -> None:
        self.push(20)
        push_id = self.call("push", "", delay="1h")
        with mock.patch("kvd._queues._MAX_IDS", 7):
            result = self.call("cancel_messages", iter([push_id, *self.call("messages")[1:]]))
        self.assertEqual((result, self.call("depth")), (kvd.CancelResult(20, []), kvd.Depth(1, 0, 0, 0)))
        self.assertEqual(self.call("cancel_messages", []), kvd.CancelResult(0, []))

    def test_bulk_retry_and_drop(self) -> None:
        self.push(5)
        for _ in range(5):
            self.kill_next()
        letters = self.call("messages", "dead")
        self.assertEqual((self.call("retry_dead_letters", []).count, self.call("drop_dead_letters", [])), (0, 0))
        self.assertEqual(self.call("drop_dead_letters", letters[:2]), 2)
        self.assertEqual(self.call("retry_dead_letters", [letters[2].id]), kvd.RetryResult(1, []))
        self.assertEqual(self.call("retry_dead_letters", all=True), kvd.RetryResult(2, []))
        self.kill_next()
        self.assertEqual((self.call("drop_dead_letters", all=True), self.call("depth")), (1, kvd.Depth(2, 0, 0, 0)))

    def test_bulk_calls_are_limited_to_what_was_seen(self) -> None:
        self.push(4)
        self.kill_next()
        depth = self.call("depth")
        self.kill_next()
        letters, waiting = self.call("messages", "dead"), self.call("messages")
        self.kill_next()
        self.assertRaisesRegex(TypeError, "is None", self.call, "drop_dead_letters", all=True, up_to_revision=None)
        self.assertEqual(self.call("drop_dead_letters", all=True, up_to_revision=depth.revision), 1)
        self.assertEqual(self.call("retry_dead_letters", all=True, up_to_revision=letters.revision).count, 1)
        canceled = self.call("cancel_messages", waiting, up_to_revision=waiting.revision)
        self.assertEqual(canceled, kvd.CancelResult(1, [], [waiting[0].id]))
        self.assertEqual(self.call("depth"), kvd.Depth(1, 0, 0, 1))

    def test_failing_queue_says_why(self) -> None:
        self.call("push_job", "mail", "")
        self.assertEqual(self.call("depth").status, "ok")
        for _ in range(3):
            self.call("nack", self.call("pop", 30), reason="declined")
        self.call("pop", 30, visibility=1)
        depth, job = self.call("depth"), self.call("get_job", "mail")
        self.assertEqual((depth.status, depth.last_error, depth.failed_by), ("failing", "declined", WORKER))
        until(lambda: self.call("messages", "taken")[0].expired)
        [taken] = self.call("messages", "taken")
        self.assertEqual((taken.worker, taken.failed_by, job.failed_by), (None, WORKER, WORKER))

    def test_dead_letter_stays_if_its_name_is_in_use(self) -> None:
        self.call("push_job", "mail", "old")
        self.kill_next()
        self.call("push_job", "mail", "new")
        [letter] = self.call("messages", "dead")
        self.assertEqual(self.call("retry_dead_letters", all=True), kvd.RetryResult(0, [letter.id]))
        with self.assert_fails("name_in_use"):
            self.call("retry_dead", letter)

    def test_bulk_calls_reject_an_unclear_selection(self) -> None:
        for method in "retry_dead_letters", "drop_dead_letters":
            self.assertRaisesRegex(ValueError, "either", self.call, method)
            self.assertRaisesRegex(ValueError, "either", self.call, method, [], all=True)
            self.assertRaisesRegex(ValueError, "either", self.call, method, all="no")
        for ids in "one-id", [""], [None]:
            self.assertRaisesRegex(TypeError, "must be a (list|message)", self.call, "cancel_messages", ids)

    def test_pause_and_resume(self) -> None:
        async def handle(job: kvd.Job) -> None:
            pass

        self.call("pause")
        self.assertTrue(self.call("queues")[self.name].paused)
        with self.working(self.tested, self.name, handle):
            self.push(1)
            self.assertIsNone(self.call("pop", 1))
            self.assertEqual(self.call("depth"), kvd.Depth(1, 0, 0, 0, paused=True))
            self.call("resume")
            until(lambda: self.call("depth") == EMPTY)

    def test_worker_of_dead_letters(self) -> None:
        async def handle(job: kvd.Job) -> None:
            seen.append((job.text, job.name, job.reason))
            self.client.renew_message(self.name, job)
            if job.text == "ack":
                self.client.ack(self.name, pickle.loads(pickle.dumps(job)))
            elif job.text == "transaction":
                self.client.transact(lambda tx: tx.ack(self.name, job))
            finished.append(job)

        seen: list[tuple[str, str | None, str | None]] = []
        finished: list[kvd.Job] = []
        texts = ["return", "ack", "transaction"]
        for text in texts:
            self.call("push_job", text, text)
            self.kill_next("declined")
        self.call("push", "alive")
        with self.working(self.tested, self.name, handle, dead=True):
            until(lambda: len(finished) == 3)
        self.assertEqual(seen, [(text, text, "declined") for text in texts])
        self.assertEqual((self.call("depth"), self.call("purge")), (kvd.Depth(1, 0, 0, 0), 1))

    def test_purge_takes_several_requests(self) -> None:
        self.push(250)
        with mock.patch("kvd._queues._PURGE_LIMIT", 100):
            self.assertEqual(self.proxied.purge(self.name), 250)
        self.assertEqual((self.proxy.count("/purge"), self.call("depth")), (3, EMPTY))

    def test_lists_page_to_their_end(self) -> None:
        names = [f"{self.name}/{i:04}" for i in range(1100)]
        self.client.txn([{"push": {"queue": name, "value": ""}} for name in names])
        self.assertCountEqual(self.call("queues"), names)
        self.assertEqual(len(self.call("queues", limit=1050)), 1050)
        self.assertCountEqual(self.client.queues(f"{self.name}/001"), names[10:20])

        self.push(2500)
        self.assertEqual([int(message.text) for message in self.call("messages")], [*range(2500)])
        self.assertEqual(len(self.call("messages", limit=1200)), 1200)


class TestAsync(TestBlocking):
    new_client = kvd.AsyncClient
