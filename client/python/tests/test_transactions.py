"""A transaction commits all of its work or none, and validates exactly what it has read."""

import asyncio
import os
import random
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import kvd
from support import ENDPOINTS, PROXY, Case, until


def raw(key: str) -> bytes:
    return key.encode(errors="surrogateescape")


class TestUnfinished(Case):
    def test_read_in_another_thread(self) -> None:
        def order(tx: kvd.Transaction) -> None:
            tx.put(self.name, "")
            threads.submit(tx.get, "stock")
            until(lambda: self.proxy.count("stock"))

        self.proxy.delays["stock"] = 2
        with ThreadPoolExecutor() as threads, self.assertRaisesRegex(RuntimeError, "nothing was written"):
            self.proxied.transact(order)
        self.assertIsNone(self.value(self.name))

    def test_work_that_is_not_awaited(self) -> None:
        async def take(tx: kvd.AsyncTransaction) -> None:
            await tx.list(self.name)
            tx.put(self.name + "stock", "")

        async def order(mistake: str, tx: kvd.AsyncTransaction) -> None:
            tx.put(self.name, "")
            left.append(tx.get("stock") if mistake == "read not awaited" else asyncio.create_task(take(tx)))
            if mistake == "read in flight":
                await asyncio.sleep(0)

        async def main(mistake: str) -> None:
            with self.assertRaisesRegex(RuntimeError, "nothing was written"):
                await kvd.AsyncClient(ENDPOINTS).transact(partial(order, mistake))
            await asyncio.gather(left.pop(), return_exceptions=True)

        left: list[Any] = []
        for mistake in "read not awaited", "task not started", "read in flight":
            with self.subTest(mistake):
                asyncio.run(main(mistake))
                self.assertEqual(self.client.count(self.name), 0)

    def test_concurrent_reads_that_are_awaited(self) -> None:
        async def order(tx: kvd.AsyncTransaction) -> None:
            await asyncio.gather(tx.get(self.name), tx.list(self.name, limit=1))
            tx.put(self.name, "done")

        asyncio.run(kvd.AsyncClient(ENDPOINTS).transact(order))
        self.assertEqual(self.value(self.name), b"done")

    def test_calls_after_the_end(self) -> None:
        async def leak(tx: kvd.AsyncTransaction) -> kvd.AsyncTransaction:
            return tx

        calls: list[tuple[Any, ...]] = [
            ("get", "k"), ("list", "k"), ("put", "k", ""), ("delete", "k"), ("push", "q", ""),
            ("ack", "q", kvd.Message("id", b"", 1)),
        ]
        for tx in self.client.transact(lambda tx: tx), asyncio.run(kvd.AsyncClient(ENDPOINTS).transact(leak)):
            for method, *args in calls:
                self.assertRaisesRegex(RuntimeError, "has ended", getattr(tx, method), *args)


class TestList(Case):
    def test_agrees_with_a_model(self) -> None:
        seed = int(os.environ.get("SEED") or 1)
        rng = random.Random(seed)
        names = ["", "a", "a\0", "ab", "b", "\x7f", "\x7fa", "\udc80", "¿", "¿a", "\ud7ff", "🔑", "\udcff", "\udcffa"]
        keys = [f"{self.name}/{name}" for name in names]
        stored = dict.fromkeys(rng.sample(keys, 9), b"stored")
        self.client.txn([{"put": {"key": key, "value": value}} for key, value in stored.items()])

        def check(attempts: list[None], tx: kvd.Transaction) -> None:
            attempts.append(None)
            model = dict(stored)
            for key in rng.sample(keys, rng.randrange(4)):
                tx.put(key, "own")
                model[key] = b"own"
            for key in rng.sample(keys, rng.randrange(6)):
                tx.delete(key)
                model.pop(key, None)

            for _ in range(3):
                prefix = rng.choice([keys[0], keys[0], rng.choice(keys)])
                start, end = (rng.choice([None, None, rng.choice(keys)]) for _ in range(2))
                limit, reverse, keys_only = rng.choice([None, 1, 2, 5]), rng.random() < 0.5, rng.random() < 0.3
                want = [
                    (key, b"" if keys_only else model[key]) for key in sorted(model, key=raw, reverse=reverse)
                    if raw(key).startswith(raw(prefix)) and raw(start or "") <= raw(key)
                    and (end is None or raw(key) < raw(end))
                ]
                got = tx.list(prefix, start=start, end=end, limit=limit, reverse=reverse, keys_only=keys_only)
                self.assertEqual([(kv.key, kv.value) for kv in got], want[:limit], f"SEED={seed}")
            raise KeyError  # validates the reads, and writes nothing

        for _ in range(40):
            attempts: list[None] = []
            self.assertRaises(KeyError, self.client.transact, partial(check, attempts))
            self.assertEqual(len(attempts), 1, f"SEED={seed}: a conflict without another writer")

    def test_only_the_part_that_was_read_conflicts(self) -> None:
        prefix = self.name + "/"

        def attempts(interfere: Callable[[], object], **options: Any) -> int:
            self.client.delete_range(prefix)
            self.client.txn([{"put": {"key": prefix + name, "text": ""}} for name in "bdf"])
            runs = []

            def read(tx: kvd.Transaction) -> None:
                runs.append(tx.list(prefix, **options))
                if len(runs) == 1:
                    interfere()
                tx.put(self.name, "")

            self.client.transact(read)
            return len(runs)

        put = {name: partial(self.client.put, prefix + name, "") for name in "acdeg"}
        self.assertEqual([attempts(put[name], limit=2) for name in "acde"], [2, 2, 2, 1])
        self.assertEqual([attempts(put[name], limit=2, reverse=True) for name in "cdeg"], [1, 2, 2, 2])
        self.assertEqual([attempts(partial(self.client.delete, prefix + name), limit=2) for name in "df"], [2, 1])
        self.assertEqual(attempts(put["g"], limit=4), 2)
        self.assertEqual([attempts(put[name], start=prefix + "c", end=prefix + "e") for name in "ace"], [1, 2, 1])

    def test_listed_keys_need_no_request(self) -> None:
        keys = [f"{self.name}/{name}" for name in "abcd"]
        self.client.txn([{"put": {"key": key, "text": "1", "ttl": "1h"}} for key in keys])

        def read(tx: kvd.Transaction) -> None:
            tx.list(self.name)
            requests = self.proxy.count("/v1/")
            tx.put(keys[1], "own")
            tx.delete(keys[2])
            tx.increment(keys[3], 2)
            found = tx.get_many(keys)
            self.assertEqual({key[-1]: kv.text for key, kv in found.items()}, {"a": "1", "b": "own", "d": "3"})
            self.assertEqual((found[keys[0]].version, found[keys[0]].ttl), (1, 3600))
            self.assertEqual(self.proxy.count("/v1/"), requests)

        async def read_async(tx: kvd.AsyncTransaction) -> None:
            listed = await tx.list(self.name)
            requests = self.proxy.count("/v1/")
            self.assertEqual(await asyncio.gather(*(tx.get(kv.key) for kv in listed)), listed)
            self.assertEqual(self.proxy.count("/v1/"), requests)

        self.proxied.transact(read)
        asyncio.run(kvd.AsyncClient([PROXY]).transact(read_async))

    def test_a_get_after_a_list_is_validated(self) -> None:
        first, second = f"{self.name}/a", f"{self.name}/b"

        def copy(options: dict[str, Any], changes: list[str], tx: kvd.Transaction) -> None:
            tx.delete(self.name + "/")  # makes the list fetch a key beyond its limit
            tx.list(self.name + "/", **options)
            kv = tx.get(second)
            tx.put(self.name, kv.value if kv else "missing")
            if changes:
                self.client.put(second, changes.pop())

        cases: list[dict[str, Any]] = [{}, {"limit": 1}, {"limit": 1, "reverse": True}, {"keys_only": True}]
        for options in cases:
            with self.subTest(options):
                self.client.txn([{"put": {"key": key, "text": "old"}} for key in (first, second)])
                self.client.transact(partial(copy, options, ["new"]))
                self.assertEqual(self.value(self.name), b"new")

    def test_reads_no_more_than_its_limit(self) -> None:
        self.proxied.transact(lambda tx: tx.list(self.name, limit=1, reverse=True))
        self.assertEqual((self.proxy.count("/v1/"), self.proxy.count("limit=1&")), (1, 1), self.proxy.requests)
        self.assertRaisesRegex(ValueError, "at least 1", self.client.transact, lambda tx: tx.list(self.name, limit=0))


class TestLatch(Case):
    def conflict_once(self, tx: kvd.Transaction) -> None:
        if not tx.get(self.name):
            self.client.put(self.name, "other")
        tx.put(self.name, "mine")

    def test_keeps_its_place_beyond_the_attempt_limit(self) -> None:
        self.proxy.delays["POST /v1/latches"] = kvd.REQUEST_TIMEOUT + 1
        self.proxied.with_options(timeout=200).transact(self.conflict_once)
        latches = [request for request in self.proxy.requests if "POST /v1/latches" in request]
        self.assertEqual(len(latches), 1)
        self.assertIn("timeout=50000ms", latches[0])  # the longest silence that a proxy is sure to allow
        self.assertTrue(self.proxy.count("/v1/txn?latch="), self.proxy.requests)

    def test_leaves_a_hung_node(self) -> None:
        self.proxy.script = ["forward", "forward", "hang", "hang"]  # the read, the commit, the latch and its probe
        self.wait_for_slow_responses()
        kvd.Client([PROXY, PROXY], timeout=200).transact(self.conflict_once)
        self.assertEqual(self.proxy.count("POST /v1/latches"), 2)
        self.assertTrue(self.proxy.count("/v1/txn?latch="), self.proxy.requests)

    def test_released_after_an_interrupt(self) -> None:
        def interrupted(tx: kvd.Transaction) -> None:
            if tx.get(self.name):
                raise KeyboardInterrupt
            self.conflict_once(tx)

        self.assertRaises(KeyboardInterrupt, self.proxied.transact, interrupted)
        self.assertTrue(self.proxy.count("DELETE /v1/latches/"), self.proxy.requests)
