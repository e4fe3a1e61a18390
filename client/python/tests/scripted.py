"""A worker's node whose responses the test controls, with a virtual clock."""

import json
import queue
import threading
from contextlib import suppress

import kvd
from clock import VirtualClock
from mock_node import MockCase, MockNode, Request, Response
from workers import WorkerCase


class ScriptedCase(WorkerCase, MockCase):
    def setUp(self) -> None:
        super().setUp()
        self.clock = VirtualClock(self)
        self.pops: queue.Queue[Response] = queue.Queue()
        self.missing: set[str] = set()
        self.settle_failures: list[Response] = []
        self.may_settle = threading.Event()
        self.may_settle.set()
        self.addCleanup(self.may_settle.set)
        self.started: list[str] = []
        self.node = MockNode(self, self.serve)
        self.client = self.connect(self.node)

    def serve(self, request: Request) -> Response:
        if request.path.endswith("/pop"):
            while not self.stop.is_set():
                with suppress(queue.Empty):
                    return self.pops.get(timeout=0.02)
            return Response({}, 204)
        self.may_settle.wait()
        if self.settle_failures:
            return self.settle_failures.pop(0)
        ids = [job["id"] for job in json.loads(request.body or '{"jobs": []}')["jobs"]]
        return Response({"missing": [*self.missing.intersection(ids)]})

    def deliver(self, *ids: str, waited: float = 0, **fields: object) -> None:
        messages = [{"id": name, "push_id": name, "attempts": 1, "text": name, **fields} for name in ids]
        self.pops.put(Response({"messages": messages, "waited_ms": int(waited * 1000)}))

    def counts(self) -> list[int]:
        return [int(request.params["count"]) for request in self.node.requests if request.path.endswith("/pop")]

    def settles(self) -> list[list[kvd.Json]]:
        return [json.loads(r.body)["jobs"] for r in self.node.requests if r.path.endswith("/settle")]

    def outcomes(self, kind: str) -> dict[str, kvd.Json]:
        return {job["id"]: job for jobs in self.settles() for job in jobs if job["outcome"] == kind}

    def kinds(self) -> set[str]:
        return {job["outcome"] for jobs in self.settles() for job in jobs}

    async def note(self, job: kvd.Job) -> None:
        self.started.append(job.id)
