"""Every write in the scope of a lock is fenced by it."""

import asyncio
import contextvars
import inspect
import itertools
import json
import subprocess
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from functools import partial
from typing import Any

import kvd
from mock_node import MockCase, MockNode, Request, Response, failure
from support import ENDPOINTS, KVCTL, Case
from workers import WorkerCase

MESSAGE = kvd.Message("m", b"", 1)
LOCK = kvd.Lock(lock="l", token=1, lease="1")
PUT = {"put": {"key": "k", "text": ""}}

# Every public call is in one of these two tables, with its arguments.
WRITES: dict[str, tuple[Any, ...]] = {
    "put": ("k", ""), "replace": ("k", ""), "compare_and_swap": ("k", "", 0), "get_and_put": ("k", ""),
    "set_ttl": ("k", 60), "delete": ("k",), "get_and_delete": ("k",), "delete_range": ("k",), "increment": ("k",),
    "txn": ([PUT],), "transact": (lambda tx: tx.put("k", ""),), "request": ("PUT", "keys/k", ""),
    "push": ("pop", ""), "push_job": ("q", "n", ""), "put_job": ("q", "n", ""), "replace_job": ("q", "n", ""),
    "cancel_job": ("q", "n"), "cancel_message": ("q", "1"), "cancel_messages": ("q", ["1"]),
    "pause": ("q",), "resume": ("q",), "purge": ("q",), "retry_dead": ("q", "1"), "drop_dead": ("q", "1"),
    "retry_dead_letters": ("q", ["1"]), "drop_dead_letters": ("q", ["1"]),
}
OTHERS: dict[str, tuple[Any, ...]] = {
    "get": ("k",), "get_many": (["k", "l"],), "count": (), "children": (), "search": ("k",), "history": ("k",),
    "list": (), "watch": ("k", 1), "watch_revisions": ("k", 1),
    "grant_lease": (60,), "renew_lease": ("1",), "revoke_lease": ("1",), "get_lease": ("1",),
    "lock": ("m", 60, 60), "hold": ("m",), "renew": (LOCK,), "unlock": (LOCK,), "locks": (), "contenders": ("m",),
    "leader": ("m",), "observe": ("m",),
    "get_job": ("q", "n"), "job_state": ("q", "n"), "depth": ("q",), "queues": (), "messages": ("q",),
    "pop": ("q",), "ack": ("q", MESSAGE), "nack": ("q", MESSAGE), "release": ("q", MESSAGE),
    "renew_message": ("q", MESSAGE), "work": ("q", id),
}
NO_REQUESTS = ["close", "fenced", "with_options"]


def invoke(client: Any, name: str, *args: Any) -> None:
    """Runs any call of either client until it has sent a request."""

    async def invoke_async() -> None:
        async def adapted(tx: Any) -> None:
            result = args[0](tx)
            if inspect.isawaitable(result):
                await result

        result = getattr(client, name)(*[adapted] if name == "transact" else args)
        if isinstance(result, AbstractAsyncContextManager):
            result = result.__aenter__()
        await (anext(result) if inspect.isasyncgen(result) else result)

    if isinstance(client, kvd.AsyncClient):
        return asyncio.run(invoke_async())
    result = getattr(client, name)(*args)
    if isinstance(result, AbstractContextManager):
        result.__enter__()
    elif inspect.isgenerator(result):
        next(result)


class TestCalls(MockCase):
    def setUp(self) -> None:
        super().setUp()
        self.node = MockNode(self, lambda _: failure(400, "invalid"))
        self.client = self.connect(self.node)

    def fences(self, name: str, *args: Any) -> list[list[str]]:
        self.node.requests.clear()
        self.assert_fails("invalid", invoke, self.client, name, *args)
        return [request.fences for request in self.node.requests]

    def test_every_call_is_classified(self) -> None:
        self.assertCountEqual([name for name in dir(self.client) if name[0] != "_"], [*WRITES, *OTHERS, *NO_REQUESTS])

    def test_only_writes_are_fenced(self) -> None:
        with self.client.fenced(LOCK):
            for name, args in (WRITES | OTHERS).items():
                with self.subTest(name):
                    self.assertEqual(self.fences(name, *args), [["l=1"] if name in WRITES else []])

    def test_only_writes_fail_after_the_scope(self) -> None:
        with self.client.fenced(LOCK):
            late = contextvars.copy_context()
        for name, args in WRITES.items():
            with self.subTest(name), self.assertRaisesRegex(kvd.Error, r"^fenced: .*'l' has ended.*kvd.unfenced\(\)"):
                late.run(invoke, self.client, name, *args)
        self.assertEqual(self.node.requests, [])
        for name, args in OTHERS.items():
            with self.subTest(name):
                self.assertEqual(late.run(self.fences, name, *args), [[]])

    def test_transaction_is_fenced_unless_it_only_reads(self) -> None:
        reads = [{"get": {"key": "k"}}, {"range": {"prefix": "k"}}]
        with self.client.fenced(LOCK):
            self.assertEqual(self.fences("txn", reads, [{"key": "k", "version": 0}]), [[]])
            for body in json.dumps({"then": reads, "else": [PUT]}), json.dumps({"Then": [PUT]}), "then: []":
                self.assertEqual(self.fences("request", "POST", "txn", body), [["l=1"]], body)

    def test_scope_inside_a_transaction_does_not_lose_its_fence(self) -> None:
        def write(tx: kvd.Transaction) -> None:
            with self.client.fenced(LOCK):
                tx.put("k", "")

        with self.assertRaisesRegex(kvd.Error, "the scope of lock 'l' has ended"):
            invoke(self.client, "transact", write)

    def test_scopes_nest_until_the_opt_out(self) -> None:
        inner, explicit = (kvd.Lock(lock=name, token=2, lease="2") for name in ("a=b&c", "e"))
        with self.client.fenced(LOCK), self.client.fenced(inner):
            self.assertEqual(self.fences("put", "k", ""), [["l=1", "a=b&c=2"]])
            with kvd.unfenced():
                self.assertEqual(self.fences("put", "k", ""), [[]])
                with self.client.fenced(inner):
                    self.assertEqual(self.fences("put", "k", ""), [["a=b&c=2"]])
            self.assert_fails("invalid", partial(self.client.put, fences=[explicit]), "k", "")
            self.assertEqual(self.node.requests[-1].fences, ["e=2", "l=1", "a=b&c=2"])
        self.assertEqual(self.fences("put", "k", ""), [[]])

    def test_fence_applies_only_to_its_cluster(self) -> None:
        def fences_in(cluster: str | None) -> list[str]:
            node = MockNode(self, lambda _: Response({"revision": 1}))
            if cluster:
                node.join(cluster)
            self.call(self.connect(node).put, "k", "")
            return node.requests[0].fences

        self.node.join("a")
        self.fences("get", "k")
        with self.client.fenced(LOCK):
            self.assertEqual([fences_in("a"), fences_in("b"), fences_in(None)], [["l=1"], [], ["l=1"]])
            late = contextvars.copy_context()
        self.assertEqual(late.run(fences_in, "b"), [])

    def test_fence_outlasts_the_replacement_of_its_cluster(self) -> None:
        def serve(request: Request) -> Response:
            is_own = request.headers["Kvd-Cluster"] == nodes[0].cluster
            return Response({"revision": 1}) if is_own else failure(421, "other_cluster")

        nodes = [MockNode(self, serve) for _ in range(2)]
        holder, other = self.connect(*nodes), self.connect(*nodes)
        for node in nodes:
            node.join("old")
        for client in holder, other:
            self.call(client.put, "k", "")
        with holder.fenced(LOCK):
            for node in nodes:
                node.join("restored")
                node.requests.clear()
            for client in other, holder, other:
                self.call(client.put, "k", "")
        self.assertEqual({tuple(request.fences) for node in nodes for request in node.requests}, {("l=1",)})

    def test_retry_keeps_its_fence_after_the_scope(self) -> None:
        """Only the retry can tell whether the write was applied."""

        def serve(request: Request) -> Response | None:
            scope.__exit__(None, None, None)
            return Response({"revision": 1}) if len(node.requests) > 1 else None

        node = MockNode(self, serve)
        client = self.connect(node)
        scope = client.fenced(LOCK)
        with scope:
            self.assertEqual(contextvars.copy_context().run(self.call, client.put, "k", ""), 1)
        self.assertEqual([request.fences for request in node.requests], [["l=1"]] * 2)


class TestAsyncCalls(TestCalls):
    new_client = kvd.AsyncClient


class TestHold(Case):
    def evict(self) -> None:
        subprocess.run([*KVCTL, "lock", "release", self.name, "--force"], check=True, capture_output=True)

    def writes(self) -> Iterator[Callable[[], None]]:
        """Yields each write, on keys and queues that no other test uses."""
        own = {"k": self.name, "q": self.name, "pop": self.name, "keys/k": "keys/" + self.name}
        for name, args in WRITES.items():
            if name not in ("txn", "transact", "cancel_message", "cancel_messages") and "dead" not in name:
                yield partial(invoke, self.proxied, name, *(own.get(arg, arg) for arg in args))
        yield lambda: invoke(self.proxied, "txn", [{"put": {"key": self.name, "text": ""}}])
        yield lambda: invoke(self.proxied, "transact", lambda tx: tx.put(self.name, ""))

    def prepare_messages(self) -> list[Callable[[], object]]:
        """Returns the writes that need a message, each with one of its own."""
        client, queue = self.client, self.name + "/messages"
        for _ in range(4):
            client.push(queue, "")
            client.nack(queue, self.pop(queue), max_attempts=1)
        a, b, c, d = client.messages(queue, "dead")
        return [
            partial(client.retry_dead, queue, a), partial(client.drop_dead, queue, b),
            partial(client.retry_dead_letters, queue, [c]), partial(client.drop_dead_letters, queue, [d]),
            partial(client.cancel_message, queue, client.push(queue, "")),
            partial(client.cancel_messages, queue, [client.push(queue, "")]),
        ]

    def test_holder_can_make_every_write(self) -> None:
        with self.client.hold(self.name, 600):
            for write in itertools.chain(self.writes(), self.prepare_messages()):
                write()
        self.assertEqual(self.value(self.name), b"")

    def test_evicted_holder_can_make_none(self) -> None:
        """The client does not know yet, so the cluster has to reject them."""
        revision, message_writes = self.client.put(self.name, "0"), self.prepare_messages()
        self.client.push_job(self.name, "n", "old")
        with self.assert_fails("lock_lost"), self.client.hold(self.name, 600):
            self.evict()
            for write in itertools.chain(self.writes(), message_writes):
                with self.subTest(str(write)), self.assert_fails("fenced"):
                    write()
        self.assertEqual(self.client.get(self.name), kvd.KeyValue(self.name, b"0", revision))
        self.assertEqual([message.text for message in self.client.messages(self.name)], ["old"])
        self.assertEqual(self.client.depth(self.name + "/messages"), kvd.Depth(2, 0, 0, 4))

    def test_write_is_not_sent_after_a_known_loss(self) -> None:
        with self.assert_fails("lock_lost"), self.client.hold(self.name, 6) as held:
            self.evict()
            self.assertTrue(held.wait_lost(60))
            self.assertRaisesRegex(kvd.Error, f"^fenced: .*{self.name}' is lost", self.proxied.put, self.name, "")
            self.assertEqual(self.proxy.requests, [])
            with kvd.unfenced():
                self.client.put(self.name, "opted out")
        self.assertEqual(self.value(self.name), b"opted out")

    def test_rejected_commit_releases_its_latch(self) -> None:
        def conflict_once(tx: kvd.Transaction) -> None:
            if tx.get(self.name):
                held._claim.set()
            else:
                self.client.put(self.name, "")
            tx.put(self.name, "late")

        with self.assert_fails("fenced"), self.client.hold(self.name, 600) as held:
            self.proxied.transact(conflict_once)
        self.assertEqual(self.proxy.count("DELETE /v1/latches"), 1)

    def test_thread_enters_the_scope(self) -> None:
        def write() -> None:
            with self.client.fenced(held):
                self.client.increment(self.name)

        with ThreadPoolExecutor() as threads:
            with self.client.hold(self.name, 600) as held:
                threads.submit(write).result()
            self.assertRaisesRegex(kvd.Error, "^fenced", threads.submit(write).result)
        self.assertEqual(self.value(self.name), b"1")

    def test_scope_of_a_lock_that_the_caller_renews(self) -> None:
        lock = self.client.lock(self.name, 600)
        with self.client.fenced(lock):
            self.client.increment(self.name)
            self.client.unlock(lock)
            self.assertRaisesRegex(kvd.Error, "^fenced", self.client.increment, self.name)
        self.assertEqual(self.value(self.name), b"1")

    def test_tasks_inherit_the_scope(self) -> None:
        async def write(key: str, after: asyncio.Event) -> None:
            await after.wait()
            await client.put(self.name + key, "")

        async def main() -> list[Any]:
            evicted, ended = asyncio.Event(), asyncio.Event()
            tasks = [asyncio.create_task(write("before", evicted))]
            with self.assert_fails("lock_lost"):
                async with client.hold(self.name, 600):
                    tasks += [asyncio.create_task(write(*args)) for args in (("during", evicted), ("after", ended))]
                    with kvd.unfenced():
                        tasks.append(asyncio.create_task(write("opt-out", ended)))
                    self.evict()
                    evicted.set()
                    await asyncio.wait(tasks[:2])
                    with self.assert_fails("fenced"):
                        await asyncio.to_thread(self.client.put, self.name + "thread", "")
            ended.set()
            return list(await asyncio.gather(*tasks, return_exceptions=True))

        client = kvd.AsyncClient(ENDPOINTS)
        errors = asyncio.run(main())
        self.assertEqual([error and error.reason for error in errors], [None, "fenced", "fenced", None])
        self.assertEqual([kv.key for kv in self.client.list(self.name)], [self.name + "before", self.name + "opt-out"])

    def test_generators_end_their_scopes_in_any_order(self) -> None:
        def holding(name: str) -> Iterator[None]:
            with self.client.hold(self.name + name, 600):
                yield

        first, second = holding("a"), holding("b")
        for generator in first, second, first, second:
            next(generator, None)
            self.proxied.put(self.name, "")
        self.assertEqual([request.count("fence=") for request in self.proxy.requests], [1, 2, 1, 0])

    def test_abandoned_generator_leaves_no_scope_behind(self) -> None:
        async def holding() -> AsyncIterator[None]:
            async with client.hold(self.name, 600):
                yield

        async def main() -> None:
            async for _ in holding():
                break
            while await client.leader(self.name):  # another task finalizes the generator
                await asyncio.sleep(0.02)
            await client.put(self.name, "")

        client = kvd.AsyncClient(ENDPOINTS)
        asyncio.run(main())
        self.assertEqual(self.value(self.name), b"")


class TestWorker(WorkerCase, Case):
    def test_handlers_are_fenced_and_a_loss_ends_the_worker(self) -> None:
        async def handle(job: kvd.Job) -> None:
            if job.text == "late":
                self.client.unlock(held.lock)
                held.wait_lost(60)
            self.client.put(self.name, job.text)
            self.client.push(self.name, "late")

        for concurrency in 1, 2:
            self.client.push(self.name, "in time")
            with self.assert_fails("fenced"), self.client.hold(self.name, 6) as held:
                self.work(self.new_client(ENDPOINTS), self.name, handle, concurrency=concurrency, max_attempts=1)
            self.assertEqual(self.value(self.name), b"in time")
            self.assertEqual((self.pop(self.name).attempts, self.client.purge(self.name)), (1, 1))

    def test_handler_that_loses_its_own_lock_fails_its_job(self) -> None:
        async def handle(job: kvd.Job) -> None:
            if job.attempts > 1:
                return self.stop.set()
            with self.client.hold(self.name, 600) as held:
                self.client.unlock(held.lock)
                self.client.put(self.name, "")

        self.client.push(self.name, "")
        self.work(self.new_client(ENDPOINTS), self.name, handle, backoff=0)
        self.assertEqual((len(self.logs), self.value(self.name)), (1, None))


class TestAsyncWorker(TestWorker):
    new_client = kvd.AsyncClient
