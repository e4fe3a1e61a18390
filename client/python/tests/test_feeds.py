"""What a worker for a prefix sends, against a node whose responses the test controls. Shard N has the source 10 N."""

import json
import queue
import threading
from collections import defaultdict
from contextlib import suppress
from functools import partial
from typing import Any

import kvd
from mock_node import Request, Response, failure
from scripted import ScriptedCase
from support import until

OPTIONS: dict[str, Any] = {"as_prefix": True, "visibility": 600}


class TestBlocking(ScriptedCase):
    def setUp(self) -> None:
        self.searches: queue.Queue[Response] = queue.Queue()
        self.pops_at: dict[str, queue.Queue[Response]] = defaultdict(queue.Queue)
        self.rejections: dict[str, str] = {}  # by queue
        self.proceed = threading.Event()
        super().setUp()

    def serve(self, request: Request) -> Response:
        if request.path.endswith("/settle"):
            if self.settle_failures:
                return self.settle_failures.pop(0)
            jobs = list(enumerate(json.loads(request.body)["jobs"]))
            rejected = [(i, self.rejections[job["queue"]]) for i, job in jobs if job["queue"] in self.rejections]
            return Response({
                "missing": [i for i, job in jobs if job["queue"] in self.missing],
                "rejected": [{"index": i, "reason": reason, "message": "no"} for i, reason in rejected],
            })
        if request.path == "txn":
            return Response({"succeeded": True, "revision": 1, "results": [{}]})
        responses = self.pops_at[request.params["source"]] if "source" in request.params else self.searches
        while not self.stop.is_set():
            with suppress(queue.Empty):
                return responses.get(timeout=0.02)
        return Response({}, 204)

    def find(self, shard: int) -> None:
        """Returns once a search has got this response."""
        self.searches.put(Response({"shard": shard, "source": 10 * shard}))
        until(self.searches.empty)

    def deliver_from(self, shard: int, *queues: str, **fields: object) -> None:
        """All jobs have the same ID."""
        messages = [{"id": "m", "queue": name, "attempts": 1, "text": "", **fields} for name in queues]
        self.pops_at[str(10 * shard)].put(Response({"messages": messages, "shard": shard}))

    def requests(self, action: str) -> list[Request]:
        return [request for request in self.node.requests if request.path == f"queue-sets/t%2F/{action}"]

    def sources(self) -> list[int]:
        return [int(request.params["source"]) for request in self.requests("pop")]

    def sent(self, kind: str) -> list[str]:
        return sorted(job["queue"] for jobs in self.settles() for job in jobs if job["outcome"] == kind)

    async def block(self, job: kvd.Job) -> None:
        self.started.append(job.queue)
        try:
            await self.until(lambda: self.proceed.is_set() or self.stop.is_set() or job.lost)
        finally:
            if job.lost:
                self.started.remove(job.queue)

    def test_requests_have_the_options_and_jobs_their_queue(self) -> None:
        self.deliver_from(1, "t/a", "t/b")
        with self.working(self.client, "t/", self.block, concurrency=3, max_in_flight=5, dead=True, **OPTIONS):
            self.find(1)
            until(lambda: len(self.started) == 2 and len(self.requests("source")) == 2)
            self.proceed.set()
            until(lambda: self.sent("ack") == ["t/a", "t/b"])

        search, [pop], settle = self.requests("source")[0], self.requests("pop"), self.requests("settle")[0]
        self.assertEqual([r.params.get("max_in_flight") for r in (search, pop, settle)], ["5", "5", None])
        self.assertTrue(all("dead" in r.params for r in (search, pop, settle)))
        self.assertEqual((pop.params["source"], pop.params["count"], pop.params.get("wait")), ("10", "3", None))
        self.assertEqual(["Idempotency-Key" in r.headers for r in (pop, settle)], [True, False])
        self.assertEqual(self.logs, [])

    def test_shards_with_a_backlog_take_turns(self) -> None:
        with self.working(self.client, "t/", self.note, **OPTIONS):
            self.find(1)
            until(self.sources)
            self.clock.advance(0.5)
            self.find(2)
            until(lambda: self.sources() == [10, 20])
            self.deliver_from(1, "t/late")
            until(lambda: self.sent("release") == ["t/late"])
            for count, shard in enumerate([2, 1, 2, 1], start=3):
                self.deliver_from(shard, f"t/{count}")
                until(lambda: len(self.sources()) == count)
            until(lambda: len(self.started) >= 4)
            # Once the worker is stopped, the node ends the pop, and the worker may send another one before it notices.
            self.assertEqual((self.sources(), len(self.started)), ([10, 20, 10, 20, 10, 20], 4))

    def test_slow_pop_keeps_its_handlers_unless_another_shard_has_jobs(self) -> None:
        with self.working(self.client, "t/", self.note, **OPTIONS):
            self.find(1)
            until(self.sources)
            self.clock.advance(10)
            self.find(1)
            self.deliver_from(1, "t/a")
            until(lambda: self.sent("ack") == ["t/a"])

    def test_busy_worker_keeps_searching_and_renews_each_shard_separately(self) -> None:
        self.deliver_from(1, "t/a", "t/b")
        self.deliver_from(2, "t/c")
        with self.working(self.client, "t/", self.block, concurrency=3, **OPTIONS):
            self.find(1)
            until(lambda: len(self.started) == 2)
            self.find(2)
            until(lambda: len(self.started) == 3)
            for count in 4, 5:
                self.find(1)
                until(lambda: self.advance(1) and len(self.requests("source")) == count)
            self.clock.advance(200)
            until(lambda: len(self.sent("renew")) == 3)
            self.assertEqual((sorted(map(len, self.settles())), len(self.sources())), ([1, 2], 2))

    def advance(self, seconds: float) -> bool:
        self.clock.advance(seconds)
        return True

    def test_worker_returns_for_a_suspect(self) -> None:
        self.deliver_from(1, "t/a")
        with self.working(self.client, "t/", self.block, concurrency=3, **OPTIONS):
            self.find(1)
            until(lambda: self.started)
            self.deliver_from(2, "t/suspect", alone=True)
            self.find(2)
            until(lambda: self.sent("release") == ["t/suspect"])
            self.find(3)
            until(lambda: self.advance(1) and len(self.requests("source")) == 4)
            self.proceed.set()
            until(lambda: len(self.sources()) == 3)
            self.assertEqual(self.sources(), [10, 20, 20])

    def test_rejection_affects_only_its_queue(self) -> None:
        self.rejections = {"t/denied": "denied", "t/full": "over_quota"}
        self.missing = {"t/gone"}
        self.deliver_from(1, "t/denied", "t/full", "t/gone", "t/ok")
        with self.working(self.client, "t/", self.block, concurrency=5, **OPTIONS):
            self.find(1)
            until(lambda: len(self.started) == 4)
            self.clock.advance(200)
            until(lambda: sorted(self.started) == ["t/full", "t/ok"] and len(self.logs) == 3)
            self.assertEqual(self.sent("renew").count("t/full"), 1)
            self.clock.advance(1)
            until(lambda: len(self.logs) == 4)

            self.proceed.set()
            until(lambda: len(self.logs) == 5)
            self.deliver_from(1, "t/next")
            self.find(1)
            until(lambda: self.sent("ack") == ["t/full", "t/next", "t/ok"])
        self.assertRegex(self.logs[-1], "queue 't/full'.*left to its visibility timeout: over_quota")

    def test_resent_ack_that_is_missing_is_no_error(self) -> None:
        self.settle_failures = [failure(504, "outcome_unknown")]
        self.missing = {"t/a"}
        self.deliver_from(1, "t/a")
        with self.working(self.client, "t/", self.note, **OPTIONS):
            self.find(1)
            until(lambda: self.sent("ack") == ["t/a", "t/a"])
        self.assertEqual([line for line in self.logs if "not in flight" in line], [])

    def test_dead_letter_is_acknowledged_under_its_original_queue(self) -> None:
        async def handle(job: kvd.Job) -> None:
            kvd.Client([self.node.url]).transact(lambda tx: tx.ack("t/{a}", job))
            self.started.append(job.queue)

        self.deliver_from(1, "t/{a}/.dead")
        with self.working(self.client, "t/", handle, dead=True, **OPTIONS):
            self.find(1)
            until(lambda: self.started)
        [commit] = [json.loads(request.body) for request in self.node.requests if request.path == "txn"]
        self.assertEqual(commit["then"], [{"ack": {"queue": "t/{a}/.dead", "id": "m"}}])

    def test_ack_in_a_transaction_names_the_queue_of_the_job(self) -> None:
        async def handle(job: kvd.Job) -> None:
            kvd.Client([self.node.url]).transact(lambda tx: tx.ack(job.queue, job))
            self.started.append(job.queue)

        self.deliver_from(1, "t/a")
        with self.working(self.client, "t/", handle, **OPTIONS):
            self.find(1)
            until(lambda: self.started)
        [commit] = [json.loads(request.body) for request in self.node.requests if request.path == "txn"]
        self.assertEqual((commit["then"], self.settles()), ([{"ack": {"queue": "t/a", "id": "m"}}], []))

    def test_old_cluster_ends_the_worker(self) -> None:
        unknown_route = failure(404, "not_found", message="unknown endpoint /v1/queue-sets/t%2F/source: see")
        unknown_limit = failure(400, "invalid", message='POST /v1/queues/{name}/pop has no parameter "max_in_flight"')
        cases: list[tuple[Response, str, dict[str, Any]]] = [
            (unknown_route, "unsupported", OPTIONS),
            (unknown_limit, "unsupported", {"max_in_flight": 1}),
            (failure(409, "refused"), "refused", OPTIONS),
            (failure(409, "refused"), "refused", {"max_in_flight": 1}),
        ]
        for response, reason, options in cases:
            self.searches.put(response)
            self.assert_fails(reason, partial(self.work, self.client, "t/", self.note, **options))
        self.searches.put(unknown_limit)
        self.assert_fails("unsupported", partial(self.client.pop, "q", max_in_flight=1))

    def test_limit_has_a_range(self) -> None:
        for limit in -1, 0, 1001:
            with self.assertRaisesRegex(ValueError, "must be 1 to 1000"):
                self.work(self.client, "q", self.note, max_in_flight=limit)
        self.assertEqual(self.node.requests, [])


class TestAsync(TestBlocking):
    new_client = kvd.AsyncClient
