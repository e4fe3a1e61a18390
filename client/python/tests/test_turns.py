"""No job waits long next to a free handler, and a name has one run at a time."""

import json
import threading
import time

import kvd
from mock_node import MockNode, Request, Response, failure
from scripted import ScriptedCase
from support import PROXY, Case, until


def postponed(job_id: str, seconds: int) -> kvd.Json:
    return {"id": job_id, "outcome": "release", "alone": True, "delay": f"{seconds * 1000}ms"}


class TestBlocking(ScriptedCase):
    """The visibility timeout is 600 s, so a probation lasts 300 s."""

    def setUp(self) -> None:
        super().setUp()
        self.finished: set[str] = set()

    async def run_until_finished(self, job: kvd.Job) -> None:
        self.started.append(job.id)
        await self.until(lambda: job.id in self.finished)

    async def ignore_aborts(self, job: kvd.Job) -> None:
        self.started.append(job.id)
        await self.ignore_aborts_until(lambda: job.id in self.finished)

    def renewals(self, job_id: str) -> int:
        return sum(job == {"id": job_id, "outcome": "renew", "visibility": "600000ms"} for job in self.sent())

    def sent(self) -> list[kvd.Json]:
        return [job for jobs in self.settles() for job in jobs]

    def pass_time(self, seconds: float, held: str) -> None:
        """The time must make a renewal due."""
        before = self.renewals(held)
        self.clock.advance(seconds)
        until(lambda: self.renewals(held) > before)
        time.sleep(0.3)  # for its response, and for any request that should not follow

    def test_suspect_waits_only_for_the_probation_of_a_long_job(self) -> None:
        self.deliver("long")
        self.deliver("suspect", alone=True)
        with self.working(self.client, "q", self.run_until_finished, concurrency=5, visibility=600, grace=0):
            until(lambda: self.outcomes("release"))
            self.pass_time(299, "long")
            self.assertEqual(self.counts(), [5, 4])
            self.clock.advance(1)
            until(lambda: len(self.counts()) == 3)

            self.deliver("again", alone=True)
            until(lambda: "again" in self.started)
            self.pass_time(200, "again")
            self.assertEqual(len(self.counts()), 3)
            self.clock.advance(100)
            self.deliver("second", alone=True)
            self.deliver("short")
            until(lambda: "short" in self.started and "second" in self.outcomes("release"))
            self.assertEqual(self.outcomes("release")["second"], postponed("second", 300))
            self.finished.update(self.started)

    def test_suspect_never_starts_next_to_a_last_attempt(self) -> None:
        self.deliver("last", attempts=3)
        options = {"concurrency": 5, "visibility": 600, "max_attempts": 3}
        with self.working(self.client, "q", self.run_until_finished, **options):
            until(lambda: self.started)
            self.pass_time(300, "last")
            self.deliver("suspect", alone=True)
            self.deliver("short")
            until(lambda: "short" in self.started and self.outcomes("release"))
            self.finished.update(self.started)
        self.assertEqual([*self.outcomes("release").values()], [postponed("suspect", 300)])

    def test_suspects_leave_a_turn_to_other_jobs(self) -> None:
        with self.working(self.client, "q", self.run_until_finished, concurrency=5, visibility=600):
            for i in range(4):
                self.deliver(str(i), alone=True)
                until(lambda: str(i) in self.started)
                self.clock.advance(150)
                self.finished.add(str(i))
                until(lambda: len(self.counts()) == i + 2)
            self.deliver("suspect", alone=True)
            self.deliver("short")
            until(lambda: "short" in self.started and self.outcomes("release"))
            self.finished.add("short")
        self.assertEqual([*self.outcomes("release").values()], [postponed("suspect", 300)])

    def test_ack_in_doubt_delays_no_other_job(self) -> None:
        def serve(request: Request) -> Response:
            if request.path.endswith("/settle") and any(j["id"] == "doubt" for j in json.loads(request.body)["jobs"]):
                resolved.wait()
            return self.serve(request)

        async def handle(job: kvd.Job) -> None:
            if job.id == "doubt":
                acking = self.connect(unreliable).ack("q", job)
                await (acking or self.note(job))

        resolved = threading.Event()
        self.addCleanup(resolved.set)
        self.node = MockNode(self, serve)
        unreliable = MockNode(self, lambda _: Response({"error": {"reason": "answer_lost", "message": ""}}, 409))
        self.deliver("doubt")
        with self.working(self.connect(self.node), "q", handle, visibility=600):
            until(lambda: self.outcomes("fail"))
            for job_id in "abc":
                self.deliver(job_id)
            until(lambda: len(self.outcomes("ack")) == 3)
            resolved.set()

    def test_job_that_another_client_has_locked_delays_no_other_job(self) -> None:
        def serve(request: Request) -> Response:
            if request.path.endswith("/settle") and b'"locked"' in request.body:
                resolved.wait()
            return self.serve(request)

        resolved = threading.Event()
        self.addCleanup(resolved.set)
        self.node = MockNode(self, serve)
        self.finished.add("short")
        self.deliver("locked", "long")
        with self.working(self.connect(self.node), "q", self.run_until_finished, concurrency=3, visibility=600):
            until(lambda: len(self.started) == 2)
            self.pass_time(200, "long")
            self.deliver("short")
            self.pass_time(2, "long")
            until(lambda: "short" in self.outcomes("ack"))
            self.pass_time(200, "long")
            self.finished.update(self.started)
            until(lambda: "long" in self.outcomes("ack"))
            resolved.set()

    def test_slow_batch_makes_single_requests_unnecessary(self) -> None:
        def serve(request: Request) -> Response:
            if request.path.endswith("/settle"):
                (batch_ends if request.body.count(b'"id"') > 1 else singles_end).wait()
            return self.serve(request)

        batch_ends, singles_end = threading.Event(), threading.Event()
        self.addCleanup(batch_ends.set)
        self.addCleanup(singles_end.set)
        self.node = MockNode(self, serve)
        ids = [f"job{i}" for i in range(20)]
        self.deliver(*ids)
        with self.working(self.connect(self.node), "q", self.run_until_finished, concurrency=20, visibility=600):
            until(lambda: len(self.started) == 20)
            self.pass_time(200, "job0")
            self.clock.advance(2)
            until(lambda: len(self.settles()) == 17)
            for event in batch_ends, singles_end:
                event.set()
                time.sleep(0.3)
            self.assertEqual([len(jobs) for jobs in self.settles()], [20] + [1] * 16)
            self.finished.update(ids)

    def shut_down_with_hung_handler(self, rejection: Response) -> list[kvd.Json]:
        self.settle_failures = [rejection]
        self.deliver("hung", name="page")
        with self.working(self.client, "q", self.ignore_aborts, concurrency=2, visibility=600, grace=0):
            until(lambda: self.started)
            self.stop.set()
            until(lambda: self.logs)
            time.sleep(0.3)
            self.clock.advance(3)
            until(lambda: len(self.sent()) == 2)
            self.finished.add("hung")
        return self.sent()

    def test_full_quota_does_not_shorten_a_delay(self) -> None:
        self.assertEqual(self.shut_down_with_hung_handler(failure(507, "over_quota")), [postponed("hung", 600)] * 2)

    def test_previous_release_keeps_a_name_taken_by_a_renewal(self) -> None:
        renewal = {"id": "hung", "outcome": "renew", "visibility": "600000ms"}
        self.assertEqual(self.shut_down_with_hung_handler(failure(400, "invalid")), [postponed("hung", 600), renewal])

    def test_previous_release_gets_a_suspect_back_without_a_delay(self) -> None:
        self.deliver("last", attempts=3)
        options = {"concurrency": 5, "visibility": 600, "max_attempts": 3}
        with self.working(self.client, "q", self.run_until_finished, **options):
            until(lambda: self.started)
            self.pass_time(300, "last")
            self.settle_failures = [failure(400, "invalid")]
            self.deliver("suspect", alone=True)
            until(lambda: {"id": "suspect", "outcome": "release", "alone": True} in self.sent())
            self.deliver("short")
            until(lambda: "short" in self.started)
            self.finished.update(self.started)

    def test_named_job_fails_only_when_its_aborted_handler_has_returned(self) -> None:
        self.deliver("slow", "hung", name="page")
        with self.working(self.client, "q", self.ignore_aborts, concurrency=2, timeout=100, visibility=600):
            until(lambda: len(self.started) == 2)
            self.pass_time(200, "slow")
            self.pass_time(200, "slow")
            self.assertEqual(self.kinds(), {"renew"})
            self.finished.add("slow")
            until(lambda: self.outcomes("fail"))
            self.pass_time(399, "hung")
            self.assertEqual([*self.outcomes("fail")], ["slow"])
            self.clock.advance(1)
            until(lambda: "hung" in self.outcomes("fail"))
            self.finished.add("hung")
        self.assertRegex(self.outcomes("fail")["slow"]["reason"], "time limit")

    def test_shutdown_keeps_a_name_taken_while_its_handler_runs(self) -> None:
        self.deliver("slow", "hung", name="page")
        with self.working(self.client, "q", self.ignore_aborts, concurrency=2, visibility=600, grace=0):
            until(lambda: len(self.started) == 2)
            self.stop.set()
            until(lambda: len(self.logs) == 2)
            self.clock.advance(2)
            time.sleep(0.3)
            self.assertEqual(self.sent(), [])
            self.finished.add("slow")
            until(self.sent)
            self.clock.advance(1)  # after 2 s, a settle whose response is still on its way would be sent again
            until(lambda: len(self.sent()) == 2)
            self.finished.add("hung")
        self.assertEqual(self.sent(), [{"id": "slow", "outcome": "release"}, postponed("hung", 600)])


class TestAsync(TestBlocking):
    new_client = kvd.AsyncClient


class TestNodes(Case):
    def test_put_keeps_its_place(self) -> None:
        self.client.put_job(self.name, "hot", "old")
        self.client.push(self.name, "later")
        self.client.put_job(self.name, "hot", "newer")
        self.client.transact(lambda tx: tx.put_job(self.name, "hot", "newest"))
        self.assertEqual([self.pop(self.name).text for _ in range(2)], ["newest", "later"])

    def test_retried_pop_returns_no_canceled_job(self) -> None:
        self.client.push_job(self.name, "order", "refund")
        self.proxy.default = "drop response"
        popped: list[kvd.Message | None] = []
        consumer = threading.Thread(target=lambda: popped.append(kvd.Client([PROXY]).pop(self.name, visibility=600)))
        consumer.start()
        until(lambda: self.client.depth(self.name).taken)
        self.client.cancel_job(self.name, "order", running=True)
        self.proxy.default = "forward"
        consumer.join()
        self.assertEqual(popped, [None])
