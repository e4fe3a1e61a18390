"""Puts and cancels of running jobs in transactions."""

from typing import Any

import kvd
from support import Case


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
