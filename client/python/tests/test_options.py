"""Arguments, the options of calls, and transactions."""

import asyncio
import math
import os
import random
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any
from unittest import mock

import kvd
from kvd._arguments import _seconds
from support import ENDPOINTS, PROXY, Case, until


class TestArguments(Case):
    def test_rejected_before_anything_is_sent(self) -> None:
        async def handler(job: kvd.Job) -> None:
            self.fail("the handler ran")

        calls: list[tuple[Any, ...]] = [
            ("put", "k", 7), ("put", "k", None), ("put", None, b""), ("put", "k", "\ud800"), ("put", "k", b"", "soon"),
            ("put", "k", b"", math.inf), ("put", "k", b"", True), ("increment", "k", 1.5), ("delete", None),
            ("delete_range", ""), ("compare_and_swap", "k", b"", None), ("pop", "q", -1), ("pop", "q", math.nan),
            ("pop", ""), ("lock", ""), ("txn", {"put": {}}), ("txn", [], [], ["lock"]), ("work", "q", handler),
            ("request", "PUT", "keys?key=mode"), ("request", "GET", "keys/a b"), ("messages", "q", "failed"),
        ]
        for method, *args in calls:
            with self.subTest(method, args=args), self.assertRaises((TypeError, ValueError)):
                getattr(self.proxied, method)(*args)
        self.assertEqual(self.proxy.connections, [])

    def test_unknown_options(self) -> None:
        def call_each(target: object) -> None:
            for name in dir(target):
                if name[0] != "_" and name != "request":
                    with self.subTest(name), self.assertRaisesRegex(TypeError, "unexpected keyword argument 'limt'"):
                        next(getattr(target, name)(limt=1))

        async def call_each_async(tx: kvd.AsyncTransaction) -> None:
            call_each(tx)

        call_each(self.client)
        call_each(kvd.AsyncClient(ENDPOINTS))
        self.assertRaisesRegex(TypeError, "limt", self.client.transact, call_each)
        self.assertRaisesRegex(TypeError, "limt", asyncio.run, kvd.AsyncClient(ENDPOINTS).transact(call_each_async))
        self.assertRaisesRegex(kvd.Error, "limt", self.client.request, "GET", "keys", limt=1)
        self.assertRaisesRegex(kvd.Error, "limt", self.client.txn, [{"range": {"prefix": self.name, "limt": 1}}])

    def test_endpoints_are_not_ignored_in_part(self) -> None:
        for new_client in kvd.Client, kvd.AsyncClient:
            for suffix in "/kvd", "/kvd/v1", "?token=a", "#a":
                self.assertRaisesRegex(ValueError, "path or query", new_client, [PROXY + suffix])
            self.assertRaisesRegex(ValueError, "https://", new_client, [PROXY], tls=ssl.create_default_context())
        for suffix in "/", "/v1", "/v1/":
            self.assertIsNone(kvd.Client([PROXY + suffix]).get(self.name))

    def test_random_durations(self) -> None:
        seed = int(os.environ.get("SEED") or 1)
        rng = random.Random(seed)
        for _ in range(2000):
            d, h, m, s, ms = (rng.randrange(100) for _ in range(5))
            want = timedelta(days=d, hours=h, minutes=m, seconds=s, milliseconds=ms).total_seconds()
            text = f"{d}d{h}h{m}m{s}s{ms}ms"
            self.assertAlmostEqual(_seconds("wait", text), want, 6, f"SEED={seed}")
            cut = rng.randrange(len(text) + 1)
            with self.assertRaisesRegex(ValueError, "^wait is", msg=f"SEED={seed}"):
                _seconds("wait", text[:cut] + rng.choice("- x\n٣") + text[cut:])

    def test_converted(self) -> None:
        self.client.put(self.name, "café", timedelta(hours=1))
        self.assertEqual(self.value(self.name), "café".encode())
        self.client.txn([{"put": {"key": self.name, "value": b"\xff", "ttl": 600}}])
        self.assertEqual([(kv.value, kv.ttl) for kv in self.client.list(self.name).kvs], [(b"\xff", 600)])
        self.assertEqual(self.client.request("POST", "queues/absent/pop", wait="10ms"), {})

    def test_grpc_port(self) -> None:
        with self.assertRaisesRegex(kvd.Error, "HTTP port"):
            kvd.Client([os.environ["GRPC_ENDPOINT"]], timeout=1).get(self.name)
        self.proxied.get(self.name)
        self.proxy.freeze()
        with self.assertRaisesRegex(kvd.Error, "timed out$"):
            self.proxied.with_options(timeout=0.2).get(self.name)

    def test_bulk_requests_get_the_whole_timeout(self) -> None:
        self.proxy.freeze()
        client = self.proxied.with_options(timeout=2)
        for method, *args in ("purge", "q"), ("delete_range", "k"), ("cancel_message", "q", "id"):
            with mock.patch.object(kvd, "REQUEST_TIMEOUT", 0.5), self.assert_fails("outcome_unknown"):
                getattr(client, method)(*args)
        until(lambda: self.proxy.count("/cancel"))
        self.assertEqual((self.proxy.count("/v1/"), self.proxy.count("timeout=2000ms")), (3, 3))

    def test_clients_spread(self) -> None:
        for _ in range(40):
            kvd.Client([PROXY, ENDPOINTS[-1]]).get(self.name)
        self.assertNotIn(len(self.proxy.requests), (0, 40))


class TestOptions(Case):
    def ttl(self) -> float | None:
        return self.client.list(self.name).kvs[0].ttl

    def test_ttls(self) -> None:
        client, key = self.client, self.name
        self.assertIsNone(client.set_ttl(key, 600))
        self.assertIsNone(client.replace(key, "1", keep_ttl=True))
        client.increment(key, ttl="10m")
        self.assertTrue(client.compare_and_swap(key, "3", client.replace(key, "2", keep_ttl=True) or 0, keep_ttl=True))
        self.assertEqual(self.ttl(), 600)
        client.set_ttl(key, None)
        self.assertEqual((client.increment(key, ttl=700), self.ttl()), (4, None))
        self.assertEqual((client.increment(key, ensure_ttl=800), self.ttl()), (5, 800))

        kind, kv = next(client.watch(key=key, after=client.set_ttl(key, 1), prev=True))
        self.assertEqual((kind, kv.expired, kv.prev and kv.prev.text), ("delete", True, "5"))

    def test_ranges_and_versions(self) -> None:
        client, prefix = self.client, self.name + "/"
        a, b, c = (prefix + name for name in ("a", "b", "c/d"))
        first, _, last = (client.put(key, "old") for key in (a, b, c))
        self.assertEqual(client.get_and_put(a, "new"), client.get(a, revision=first))
        self.assertEqual([kv.text for _, kv in client.history(a)], ["new", "old"])
        self.assertEqual(next(client.watch(prefix, initial=True))[1].text, "new")

        page = client.list(prefix, limit=2, reverse=True, revision=last)
        rest = client.list(prefix, token=page.next_token, reverse=True)
        self.assertEqual([(kv.key, kv.text) for kv in page.kvs + rest.kvs], [(c, "old"), (b, "old"), (a, "old")])
        self.assertEqual([kv.value for kv in client.list(start=a, end=b, keys_only=True).kvs], [b""])
        self.assertEqual(client.children(prefix), [a, b, prefix + "c/"])
        self.assertEqual(client.search("c/d", prefix), [c])

        self.assertFalse(client.delete(a, revision=first))
        self.assertEqual(client.get_and_delete(c), kvd.KeyValue(c, b"old", last))
        self.assertEqual((client.count(prefix), client.delete_range(prefix), client.count(prefix)), (2, 2, 0))

    def test_leases_and_fences(self) -> None:
        client, name = self.client, self.name
        lease = client.grant_lease(600, lock=name)
        lock = client.lock(name, lease=lease, owner="me", shared=True)
        client.put(name, "1", lease=lease, fences=[lock])
        client.renew_lease(lease)
        state = client.get_lease(lease)
        self.assertEqual(state and (state.ttl, state.keys, state.locks), (600, [name], [name]))
        self.assertEqual(client.locks()[name], [kvd.Contender("me", lock["token"], True, True, b"")])

        client.revoke_lease(lease)
        until(lambda: client.get_lease(lease) is None)
        with self.assert_fails("fenced"):
            client.increment(name, fences=[lock])
        with self.assert_fails("fenced"):
            client.transact(lambda tx: tx.get(name), fences=[lock])

    def test_queues(self) -> None:
        client, queue = self.client, self.name
        later = client.push(queue, "later", delay="1h")
        self.assertEqual([(m.push_id, bool(m.due)) for m in client.messages(queue, "delayed")], [(later, True)])
        self.assertEqual([client.cancel_message(queue, later) for _ in range(2)], [True, False])

        client.push(queue, "job", priority=3)
        self.assertEqual(client.messages(queue)[0].priority, 3)
        client.release(queue, self.pop(queue))
        for end in client.retry_dead, client.drop_dead:
            message = self.pop(queue)
            self.assertEqual(message.attempts, 1)
            client.renew_message(queue, message)
            client.nack(queue, message, max_attempts=1)
            self.assertEqual(client.queues()[queue], kvd.Depth(0, 0, 0, 1))
            end(queue, client.messages(queue, "dead")[0])
        client.push(queue, "")
        self.assertEqual(client.purge(queue), 1)


class TestTransact(Case):
    def test_reads_its_writes_and_detects_new_keys(self) -> None:
        a, b, c = (self.name + suffix for suffix in "abc")
        self.client.put(a, "")

        def change(tx: kvd.Transaction) -> list[str]:
            tx.delete(a)
            tx.put(b, b"\xff", ttl=600)
            tx.push(self.name, "once")
            keys = [kv.key for kv in tx.list(self.name)]
            if c not in keys:
                self.client.put(c, "")
            return keys

        self.assertEqual(self.client.transact(change), [b, c])
        self.assertEqual((self.value(a), self.value(b), self.client.depth(self.name).waiting), (None, b"\xff", 1))

    def test_exception_counts_only_after_consistent_reads(self) -> None:
        def check(tx: kvd.Transaction) -> None:
            tx.put(self.name, "")
            first = tx.get(self.name + "a")
            if not first:
                self.client.txn([{"put": {"key": self.name + suffix, "text": ""}} for suffix in "ab"])
            raise KeyError(bool(first) == bool(tx.get(self.name + "b")))

        with self.assertRaisesRegex(KeyError, "True"):
            self.client.transact(check)
        self.assertIsNone(self.value(self.name))

    def test_keeps_the_ttl_of_its_own_write(self) -> None:
        new, recreated, kept = keys = [self.name + suffix for suffix in "abc"]
        self.client.put(recreated, "", 700)
        self.client.put(kept, "", 800)

        def change(tx: kvd.Transaction) -> None:
            tx.put(new, "", ttl=600)
            tx.delete(recreated)
            for key in keys * 2:
                tx.put(key, "last", keep_ttl=True)

        self.client.transact(change)
        found = [(kv.text, kv.ttl) for kv in self.client.list(self.name).kvs]
        self.assertEqual(found, [("last", 600), ("last", None), ("last", 800)])

    def test_lost_message(self) -> None:
        self.client.push(self.name, "")
        message = self.pop(self.name)
        self.client.nack(self.name, message)
        with self.assert_fails("not_taken"):
            self.client.transact(lambda tx: tx.ack(self.name, message))

    def test_gets_its_turn(self) -> None:
        stop = threading.Event()

        def hammer() -> int:
            count = 0
            while not stop.is_set():
                self.client.increment(self.name)
                count += 1
            return count

        def add_slowly(tx: kvd.Transaction) -> None:
            kv = tx.get(self.name)
            stop.wait(0.3)
            tx.put(self.name, str(int(kv.text if kv else 0) + 1))

        with ThreadPoolExecutor() as threads:
            hammers = [threads.submit(hammer) for _ in range(2)]
            try:
                for _ in range(3):
                    self.client.transact(add_slowly)
            finally:
                stop.set()
        self.assertEqual(self.client.increment(self.name, 0), 3 + sum(h.result() for h in hammers))
