"""Reads of jobs, and puts and cancels of running jobs in transactions."""

import asyncio
from collections.abc import Callable
from typing import Any

import kvd
from support import ENDPOINTS, Case


class TestTransactionJobs(Case):
    def take(self, name: str) -> kvd.Message:
        self.client.push_job(self.name, name, "old")
        return self.pop(self.name)

    def put(self, name: str, value: str) -> kvd.JobState:
        return self.client.transact(lambda tx: tx.put_job(self.name, name, value)).value

    def test_put_runs_after_a_taken_job(self) -> None:
        self.assertEqual([self.put("a", "1"), self.put("a", "2")], ["none", "pending"])
        job = self.pop(self.name)
        self.assertEqual([job.text, self.put("a", "3"), self.put("a", "4")], ["2", "taken", "taken"])
        self.assertIsNone(self.client.pop(self.name))
        self.client.ack(self.name, job)
        self.assertEqual(self.pop(self.name).text, "4")

    def test_cancel_of_a_running_job(self) -> None:
        def run(tx: kvd.Transaction) -> list[bool]:
            return [tx.cancel_job(self.name, "a", running=running) for running in (False, True, True)]

        job = self.take("a")
        self.put("a", "next")
        self.assertEqual(self.client.transact(run), [False, True, False])
        self.assertEqual((self.client.job_state(self.name, "a"), self.client.pop(self.name)), ("none", None))
        with self.assert_fails("not_taken"):
            self.client.ack(self.name, job)

    def test_states_follow_puts_and_acks(self) -> None:
        def run(tx: kvd.Transaction) -> Any:
            for name in "bc":
                tx.put_job(self.name, name, "")
            before = tx.job_states(names)
            for job in jobs:
                tx.ack(self.name, job)
            return before, tx.job_states(names)

        names = [(self.name, name) for name in "abcd"]
        jobs = [self.take(name) for name in "abd"]
        self.put("d", "next")
        want = ["none", "pending", "pending", "pending"]
        self.assertEqual(self.client.transact(run), (["taken", "taken", "pending", "taken"], want))
        self.assertEqual([self.client.job_state(*name) for name in names], want)

    def test_commit_validates_the_next_job_after_an_ack(self) -> None:
        def run(tx: kvd.Transaction) -> None:
            tx.ack(self.name, job)
            canceled.append(tx.cancel_job(self.name, "a"))
            self.put("a", "next")

        job = self.take("a")
        canceled: list[bool] = []
        self.client.transact(run)
        self.assertEqual((canceled, self.client.job_state(self.name, "a")), ([False, True], "none"))

    def reschedule(self, meanwhile: Callable[[], object]) -> list[str | None]:
        """Returns the value that each run has read."""

        def run(tx: kvd.Transaction) -> None:
            job = tx.get_job(self.name, "a")
            if job:
                tx.replace_job(self.name, "a", job.value, priority=job.priority, delay=3600)
            seen.append(job.text if job else None)
            if len(seen) == 1:
                meanwhile()

        seen: list[str | None] = []
        self.client.transact(run)
        return seen

    def test_reschedule_keeps_a_concurrent_replacement(self) -> None:
        self.put("a", "old")
        seen = self.reschedule(lambda: self.client.replace_job(self.name, "a", "new", priority=3))
        job = self.client.get_job(self.name, "a")
        assert job and job.due
        self.assertEqual((seen, job.text, job.priority), (["old", "new"], "new", 3))

    def test_reschedule_revives_no_job(self) -> None:
        self.put("a", "old")
        seen = self.reschedule(lambda: self.client.ack(self.name, self.pop(self.name)))
        self.assertEqual((seen, self.client.job_state(self.name, "a")), (["old", None], "none"))

    def test_commit_validates_the_value_of_a_next_job(self) -> None:
        async def run(tx: kvd.AsyncTransaction) -> None:
            job = await tx.get_job(self.name, "a")
            assert job and job.next
            tx.put_job(self.name, "a", job.next.text + "!")
            if job.next.text == "first":
                self.put("a", "second")

        taken = self.take("a")
        self.put("a", "first")
        asyncio.run(kvd.AsyncClient(ENDPOINTS).transact(run))
        self.client.ack(self.name, taken)
        self.assertEqual(self.pop(self.name).text, "second!")

    def test_get_job_fails_after_an_operation_on_it(self) -> None:
        def ack_and_get(tx: kvd.Transaction) -> None:
            tx.ack(self.name, job)
            tx.get_job(self.name, "a")

        job = self.take("a")
        runs: list[Callable[[kvd.Transaction], object]] = [
            lambda tx: (tx.put_job(self.name, "b", ""), tx.get_job(self.name, "b")),
            lambda tx: (tx.cancel_job(self.name, "a", running=True), tx.get_job(self.name, "a")),
            ack_and_get,
        ]
        for run in runs:
            self.assertRaisesRegex(ValueError, "call get_job before", self.client.transact, run)
        self.assertEqual([self.client.job_state(self.name, name) for name in "ab"], ["taken", "none"])
