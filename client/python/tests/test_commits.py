"""Concurrent transactions share the request for their commits, and stay independent."""

import asyncio
import json
import threading
from collections.abc import Callable, Coroutine, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any
from unittest import mock

import kvd
from kvd._commits import _CommitTransport
from mock_node import MockCase, MockNode, Request, Response, failure
from support import Case

PATIENCE = 300  # seconds; only catches hangs
COMMITTED = {"succeeded": True, "results": [{"put": {}}]}


def gathering(count: int) -> Any:
    """Makes the first commit wait for all others, so that a test does not depend on the scheduler."""

    async def gather(self: _CommitTransport, unsent: list[object]) -> None:
        while len(unsent) < count:
            await self.runtime.sleep(0.01)

    return mock.patch.multiple("kvd._commits", _TICK=PATIENCE), mock.patch.object(_CommitTransport, "_gather", gather)


def run_together(
    new_client: Any, client: Any, calls: Sequence[Callable[[Any], object]], returned: threading.Event | None = None
) -> list[object]:
    """Runs a transaction for each call, and returns the reason of its error, or None."""
    any_returned = returned or threading.Event()

    def run_blocking(call: Callable[[Any], object]) -> object:
        try:
            client.transact(call)
        except kvd.Error as error:
            return error.reason
        any_returned.set()
        return None

    async def run_async(call: Callable[[Any], object]) -> object:
        async def fn(tx: Any) -> None:
            call(tx)

        try:
            await client.transact(fn)
        except kvd.Error as error:
            return error.reason
        any_returned.set()
        return None

    async def run_all() -> list[object]:
        return list(await asyncio.gather(*map(run_async, calls)))

    tick, gather = gathering(len(calls))
    with tick, gather:
        if new_client is kvd.AsyncClient:
            return asyncio.run(run_all())
        with ThreadPoolExecutor(len(calls)) as threads:
            return list(threads.map(run_blocking, calls))


def puts(*keys: str, value: str = "") -> list[Callable[[Any], object]]:
    def put(key: str, tx: Any) -> None:
        tx.put(key, value)

    return [partial(put, key) for key in keys]


def line(index: int, status: int = 200, body: object = COMMITTED, **fields: str) -> bytes:
    return json.dumps({"index": index, "status": status, "body": json.dumps(body), **fields}).encode() + b"\n"


def entries(request: Request) -> list[kvd.Json]:
    return list(json.loads(request.body)["txns"])


class TestBatchedCommits(MockCase):
    def setUp(self) -> None:
        super().setUp()
        # A commit waits for the slowest of the others.
        for limit in "REQUEST_TIMEOUT", "RETRY_TIMEOUT", "_idempotency._KEY_LIFETIME":
            patch = mock.patch(f"kvd.{limit}", PATIENCE)
            patch.start()
            self.addCleanup(patch.stop)

    def start(self, serve_batch: Callable[[Request], Response | None]) -> MockNode:
        def serve(request: Request) -> Response | None:
            if request.path == "idempotency-keys":
                return Response({"key": f"key-{id(request)}"})
            return serve_batch(request) if request.path == "txn-batch" else Response(COMMITTED)

        return MockNode(self, serve, hides_keys=False)

    def commit(self, node: MockNode, calls: Sequence[Callable[[Any], object]]) -> list[object]:
        return run_together(self.new_client, self.connect(node), calls)

    def sent(self, node: MockNode, path: str) -> list[Request]:
        return [request for request in node.requests if request.path == path]

    def test_lost_responses_are_retried_alone(self) -> None:
        unavailable = {"error": {"reason": "unavailable", "message": ""}}
        node = self.start(lambda _: Response(line(1) + line(0, 503, unavailable) + line(2)[:-9]))
        self.assertEqual(self.commit(node, puts("a", "b", "c", "d")), [None] * 4)

        [batch] = self.sent(node, "txn-batch")
        first = entries(batch)
        self.assertEqual(len({entry["idempotency_key"] for entry in first}), 4)
        retries = self.sent(node, "txn")
        self.assertCountEqual(
            [(r.body.decode(), r.headers["Idempotency-Key"], r.headers["Idempotency-Retry"]) for r in retries],
            [(first[i]["body"], first[i]["idempotency_key"], "1") for i in (0, 2, 3)],
        )

    def test_slow_commit_delays_no_other(self) -> None:
        """The node sends the second response only after the first transaction has returned."""
        returned = threading.Event()

        def lines() -> Iterator[bytes]:
            yield line(0)
            returned.wait()
            yield line(1)

        node = self.start(lambda _: Response(b"", parts=lines()))
        self.addCleanup(returned.set)
        self.assertEqual(run_together(self.new_client, self.connect(node), puts("a", "b"), returned), [None] * 2)
        self.assertEqual(self.sent(node, "txn"), [])

    def test_node_without_batches(self) -> None:
        node = self.start(lambda _: failure(404, "not_found"))
        self.assertEqual(self.commit(node, puts("a", "b")), [None] * 2)
        self.assertEqual(["Idempotency-Retry" in r.headers for r in self.sent(node, "txn")], [False] * 2)

    def test_limits(self) -> None:
        for calls, sizes in (puts(*map(str, range(130))), [128, 2]), (puts(*"abcde", value="x" * 20_000), [2, 2]):
            node = self.start(lambda request: Response(b"".join(map(line, range(len(entries(request)))))))
            self.assertEqual(self.commit(node, calls), [None] * len(calls))
            self.assertCountEqual([len(entries(batch)) for batch in self.sent(node, "txn-batch")], sizes)
            self.assertEqual(len(self.sent(node, "txn")), len(calls) - sum(sizes))

    def test_offered_keys_are_used(self) -> None:
        node = self.start(lambda _: Response(b"".join(line(i, next_idempotency_key=f"next-{i}") for i in range(2))))
        client = self.connect(node)
        for _ in range(2):
            run_together(self.new_client, client, puts("a", "b"))
        keys = [entry["idempotency_key"] for entry in entries(self.sent(node, "txn-batch")[1])]
        self.assertCountEqual(keys, ["next-0", "next-1"])


class TestAsyncBatchedCommits(TestBatchedCommits):
    new_client = kvd.AsyncClient

    def test_tasks_share_a_request(self) -> None:
        """It also shows that canceling the first commit neither sends it nor stops the others."""
        node = self.start(lambda request: Response(b"".join(
            line(i, next_idempotency_key=f"next-{i}") for i in range(len(entries(request)))
        )))
        client = self.connect(node)
        run_together(self.new_client, client, puts(*"abcd"))  # the client now has keys

        def start(key: str) -> Coroutine[Any, Any, None]:
            async def fn(tx: kvd.AsyncTransaction) -> None:
                tx.put(key, "")

            call: Coroutine[Any, Any, None] = client.transact(fn)
            return call

        async def run() -> None:
            first, *others = [asyncio.create_task(start(key)) for key in "wxyz"]
            for _ in range(2):
                await asyncio.sleep(0)
            first.cancel()
            await asyncio.gather(*others)

        asyncio.run(run())
        bodies = [json.loads(entry["body"]) for entry in entries(self.sent(node, "txn-batch")[1])]
        self.assertEqual([body["then"][0]["put"]["key"] for body in bodies], list("xyz"))
        self.assertEqual(self.sent(node, "txn"), [])


class TestCommitsOnNodes(Case):
    def test_own_outcomes(self) -> None:
        self.client.push(self.name, "job")
        job = self.pop(self.name)

        def ack(tx: kvd.Transaction) -> None:
            tx.increment(self.name + "/done")
            tx.ack(self.name, job)

        def bounded(tx: kvd.Transaction) -> None:
            tx.increment(self.name + "/stock", -1, min=0)

        self.wait_for_slow_responses()
        self.assertCountEqual(
            run_together(kvd.Client, self.proxied, [ack, ack, bounded]), [None, "not_taken", "out_of_bounds"]
        )
        self.assertEqual(self.proxy.count("/v1/txn-batch"), 1)
        self.assertEqual(self.value(self.name + "/done"), b"1")

    def test_lost_response(self) -> None:
        self.proxy.script = ["drop response"]
        increments = [lambda tx: tx.increment(self.name)] * 5
        self.assertEqual(run_together(kvd.Client, self.proxied, increments), [None] * 5)
        self.assertEqual((self.proxy.count("/v1/txn-batch"), self.value(self.name)), (1, b"5"))

    def test_scopes_are_separate(self) -> None:
        """Only the commit in the scope of a lost lock is fenced."""
        lock = self.client.lock(self.name, ttl=60)
        assert lock

        def fenced() -> None:
            with self.assert_fails("fenced"), self.proxied.fenced(lock):
                self.proxied.transact(lambda tx: tx.put(self.name + "/fenced", ""))

        self.client.unlock(lock)
        tick, gather = gathering(2)
        with tick, gather, ThreadPoolExecutor() as threads:
            other = threads.submit(fenced)
            self.proxied.transact(lambda tx: tx.put(self.name + "/free", ""))
            other.result()
        self.assertEqual(self.proxy.count("/v1/txn-batch"), 1)
        self.assertEqual([self.value(self.name + key) for key in ("/fenced", "/free")], [None, b""])
