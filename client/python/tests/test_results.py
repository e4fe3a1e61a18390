"""A result is the truth, or an error."""

import asyncio
import json
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

import kvd
from mock_node import MockCase, MockNode, Request, Response, failure
from support import ENDPOINTS, Case, until


class TestDeferred(Case):
    def test_early_use_fails_the_transaction(self) -> None:
        uses: list[Callable[[Any], object]] = [
            bool, int, float, str, json.dumps, lambda r: r.value, lambda r: r == 1, lambda r: 1 != r, lambda r: r < 2,
            lambda r: r + 1, lambda r: -r, lambda r: f"{r}", lambda r: f"{r:d}", lambda r: "%s" % r,
            lambda r: r in (0, 1), lambda r: r in {0, 1}, lambda r: "ab"[r], lambda r: json.dumps(r, default=str),
        ]
        writes: list[Callable[[kvd.Transaction], object]] = [
            lambda tx: tx.increment(self.name),
            lambda tx: tx.push_job(self.name, "a", ""),
            lambda tx: tx.replace_job(self.name, "a", ""),
        ]
        for write in writes:
            for index, use in enumerate(uses):
                with self.subTest(index), self.assertRaises((RuntimeError, TypeError)):
                    self.client.transact(lambda tx: use(write(tx)))

        async def await_sum(tx: Any) -> None:
            await tx.increment(self.name)

        self.assertRaises(TypeError, asyncio.run, kvd.AsyncClient(ENDPOINTS).transact(await_sum))
        self.assertEqual((self.value(self.name), self.client.depth(self.name).waiting), (None, 0))

    def test_use_after_the_commit(self) -> None:
        total = self.client.transact(lambda tx: tx.increment(self.name, 7))
        self.assertEqual((total == 7, total != 7, total in {7}, f"{total:02d} {total}"), (True, False, True, "07 7"))


class TestRejections(Case):
    def test_every_rejected_call_fails_its_transaction(self) -> None:
        mistakes: dict[str, tuple[Any, ...]] = {
            "get": ("",), "list": (None,), "put": ("k", 7), "delete": (None,), "increment": ("k", 0.5),
            "push": ("q", None), "push_job": ("q", "", ""), "replace_job": ("q", "", ""), "cancel_job": ("q", ""),
            "ack": ("q", None), "get_many": ("k",), "job_states": ("k",), "put_job": ("q", "", ""),
            "get_job": ("q", ""),
        }

        def run(tx: kvd.Transaction) -> None:
            tx.put(self.name, "")
            with suppress(Exception):
                getattr(tx, method)(*args, **options)

        async def run_async(tx: kvd.AsyncTransaction) -> None:
            tx.put(self.name, "")
            with suppress(Exception):
                await getattr(tx, method)(*args, **options)

        self.assertCountEqual(mistakes, [name for name in dir(kvd.Transaction) if name[0] != "_"])
        for method, args in mistakes.items():
            for options in dict[str, int](), {"typo": 1}:
                with self.subTest(method, options=options):
                    self.assertRaises(Exception, self.client.transact, run)
                    self.assertRaises(Exception, asyncio.run, kvd.AsyncClient(ENDPOINTS).transact(run_async))
                    self.assertIsNone(self.value(self.name))

    def test_range_that_ends_before_its_start_is_empty(self) -> None:
        for end in "a", "b":
            self.assertEqual(self.client.transact(lambda tx: tx.list(start="b", end=end)), [])


class TestValues(Case):
    def test_no_call_keeps_a_buffer(self) -> None:
        def write(tx: kvd.Transaction) -> None:
            buffer = bytearray(b"a")
            tx.put(self.name, buffer)
            tx.push(self.name, memoryview(buffer))
            for push in tx.push_job, tx.put_job, tx.replace_job:
                push(self.name, push.__name__, buffer)
            buffer[:] = b"changed"  # a resize also fails while a view is kept
            self.assertEqual(getattr(tx.get(self.name), "value"), b"a")

        self.client.transact(write)
        self.assertEqual([self.value(self.name), *(m.value for m in self.client.messages(self.name))], [b"a"] * 5)

    def test_transaction_keeps_its_fences(self) -> None:
        def write(tx: kvd.Transaction) -> None:
            tx.put(self.name, "")
            fences.clear()

        fences = [self.client.lock(self.name)]
        self.client.unlock(fences[0])
        once: Any = iter(list(fences))
        for given in fences, once:
            with self.assert_fails("fenced"):
                self.client.transact(write, fences=given)


class TestLists(Case):
    def test_history_exceeds_a_page(self) -> None:
        for version in range(10):
            self.client.put(self.name, bytes([version]) * 1_000_000)
        self.assertEqual([kv.value[0] for _, kv in self.client.history(self.name)], list(range(9, -1, -1)))

    def test_lists_continue_at_their_token(self) -> None:
        prefix = self.name + "/"
        for i in range(3):
            self.client.put(f"{prefix}k{i}", "")
            self.client.put(self.name, str(i))
            self.client.push(f"{prefix}{i}", "")
        calls: list[Callable[..., Any]] = [self.client.children, self.client.queues, partial(self.client.search, "k")]
        for call in [*(partial(call, prefix) for call in calls), partial(self.client.history, self.name)]:
            first = call(limit=2)
            rest = call(token=first.next_token)
            self.assertEqual(([*first, *rest], len(rest), rest.next_token), ([*call()], 1, None))

    def test_listing_is_a_sequence(self) -> None:
        self.assertFalse(self.client.list(self.name))
        a, b = [kvd.KeyValue(self.name + s, b"", self.client.put(self.name + s, "")) for s in "ab"]
        listing = self.client.list(self.name)
        self.assertEqual((len(listing), [*listing], listing[-1], listing[:1], a in listing), (2, [a, b], b, [a], True))

    def test_lease_has_all_its_keys(self) -> None:
        lease = self.client.grant_lease(600)
        keys = [f"{{{self.name}}}/{i:05}" for i in range(10_001)] + [f"{{{self.name}}}/\udcff"]
        for i in range(0, len(keys), 2000):
            self.client.txn([{"put": {"key": key, "text": "", "lease": lease}} for key in keys[i:i + 2000]])
        self.assertEqual(getattr(self.client.get_lease(lease), "keys"), keys)

    def test_revision_has_the_name_of_the_other_clients(self) -> None:
        revision = self.client.put(self.name, "")
        self.assertEqual([kv.mod_revision for kv in self.client.list(self.name).kvs], [revision])

    def test_only_a_stale_read_has_a_staleness(self) -> None:
        self.client.put(self.name, "")
        until(lambda: isinstance(getattr(self.client.get(self.name, stale=True), "staleness", None), float))
        self.assertIsInstance(self.client.list(self.name, stale=True).staleness, float)
        self.assertIsNone(getattr(self.client.get(self.name), "staleness"))
        self.assertIsNone(self.client.list(self.name).staleness)

    def test_transaction_lists_around_reserved_keys(self) -> None:
        def list_keys(tx: kvd.Transaction) -> list[str]:
            attempts.append(self.client.push(self.name, ""))
            tx.put(self.name, "")
            return [kv.key for kv in tx.list("queue")]

        attempts: list[str] = []
        self.client.put("queued", "")
        self.assertEqual((self.client.transact(list_keys), len(attempts)), (["queued"], 1))


class TestMocked(MockCase):
    def test_lists_read_every_page(self) -> None:
        def serve(request: Request) -> Response:
            page = int(request.params.get("token", 0))
            items = [] if page == 1 else [item(str(page))]
            fields = dict.fromkeys(["queues", "versions", "messages", "entries", "kvs"], items)
            return Response({**fields, "more": page < 2, **({"next_token": str(page + 1)} if page < 2 else {})})

        client = self.connect(MockNode(self, serve))
        lists = client.queues(), client.history("k"), client.messages("q"), client.children(), client.search("k")
        self.assertEqual([len(found) for found in (*lists, client.list().kvs)], [2] * 6)

    def test_list_has_the_staleness_of_its_first_page(self) -> None:
        def serve(request: Request) -> Response:
            page = {"kvs": [item("k")], "revision": 7, "staleness_ms": 0}
            return Response(page if "token" in request.params else {**page, "staleness_ms": 1500, "next_token": "1"})

        listing = self.connect(MockNode(self, serve)).list(stale=True)
        self.assertEqual((len(listing), listing.staleness), (2, 1.5))

    def test_list_that_cannot_continue_fails(self) -> None:
        cut = {"queues": [item("q")], "versions": [item("k")], "more": True}
        client = self.connect(MockNode(self, lambda _: Response(cut)))
        self.assert_fails("truncated", client.queues)
        self.assert_fails("truncated", client.history, "k")
        self.assert_fails("truncated", lambda: client.history("k", limit=2))
        self.assertEqual(len(client.history("k", limit=1)), 1)

    def test_locks_read_every_page(self) -> None:
        def serve(request: Request) -> Response:
            token = int(request.params.get("after", 0)) + 1
            ticket = {"owner": "", "token": token, "held": token < 3, "shared": True}
            lock = {"lock": "l", "queue": [ticket], "more": token < 3}
            return Response({"locks": [lock]} if request.path == "locks" else lock)

        client = self.connect(MockNode(self, serve))
        self.assertEqual([contender.token for contender in client.contenders("l")], [1, 2, 3])
        self.assertEqual([holder.token for holder in client.locks()["l"]], [1, 2])

    def test_lease_that_cannot_continue_fails(self) -> None:
        self.assert_fails("truncated", self.connect(MockNode(self, lambda _: Response({"more": True}))).get_lease, "1")

    def test_unrecorded_rejection_of_a_retry_is_not_final(self) -> None:
        for reason in "over_quota", "lease_limit":
            responses = [failure(507, reason), None, failure(507, reason)]
            client = self.connect(MockNode(self, lambda _: responses.pop(0)))
            self.assert_fails(reason, client.put, "k", "")
            self.assert_fails("outcome_unknown", client.put, "k", "")

    def test_voided_write_is_final(self) -> None:
        node = MockNode(self, lambda _: None if len(node.requests) % 2 else failure(409, "attempt_void"))
        client = self.connect(node)
        self.assert_fails("attempt_void", client.transact, lambda tx: tx.put("k", ""))
        self.assert_fails("attempt_void", client.lock, "l", 30, 60)
        self.assertEqual(len(node.requests), 4)


def item(name: str) -> kvd.Json:
    """Returns what passes for an item of any list."""
    numbers = dict.fromkeys(["mod_revision", "create_revision", "version", "attempts"], 1)
    return {"queue": name, "key": name, "id": name, "type": "put", "lease": "", **numbers}
