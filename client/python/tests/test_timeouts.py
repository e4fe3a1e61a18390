"""A transaction that runs out of time names a key on which it has conflicted, or says that it was too slow."""

import time
from collections.abc import Callable
from typing import Any
from unittest import mock

import kvd
from mock_node import MockCase, MockNode, Request, Response, failure
from support import Case


class TestConflictKey(Case):
    def conflict(self, read: Callable[[kvd.Transaction], object], change: Callable[[], object]) -> kvd.Error:
        """Returns the error of a transaction whose time runs out while it waits for its turn after one conflict."""

        def lose(tx: kvd.Transaction) -> None:
            read(tx)
            change()
            tx.put(self.name + "/written", "")

        async def wait_until_deadline(transport: Any, *args: object, **kwargs: object) -> None:
            object.__setattr__(transport, "deadline", time.monotonic())

        with mock.patch("kvd._transact._await_turn", wait_until_deadline), self.assertRaises(kvd.Error) as raised:
            self.client.transact(lose)
        self.assertEqual(raised.exception.reason, "conflict")
        return raised.exception

    def test_key(self) -> None:
        keys = [f"{self.name}/{i}" for i in range(8)]
        self.assertEqual(self.conflict(lambda tx: tx.get_many(keys), lambda: self.client.put(keys[5], "")).key, keys[5])

    def test_range(self) -> None:
        key = self.name + "/new"
        self.assertEqual(self.conflict(lambda tx: tx.list(self.name), lambda: self.client.put(key, "")).key, key)
        self.assertEqual(self.conflict(lambda tx: tx.list(self.name), lambda: self.client.delete(key)).key, key)

    def test_job(self) -> None:
        error = self.conflict(lambda tx: tx.get_job(self.name, "j"), lambda: self.client.push_job(self.name, "j", ""))
        self.assertIn("of job 'j'", str(error))

    def test_text_of_key(self) -> None:
        for key, shown in ("ключ\n" + "я" * 99, "'ключ\\n" + "я" * 59 + "...'"), ("k\udcff", r"b'k\xff'"):
            error = self.conflict(lambda tx: tx.get_many([self.name, key]), lambda: self.client.put(key, ""))
            self.client.delete(key)
            self.assertEqual(error.key, key)
            self.assertIn(f"1 attempt conflicted with other writers on key {shown}, ", str(error))


class TestOutOfTime(MockCase):
    def test_node_without_the_route(self) -> None:
        def serve(request: Request) -> Response:
            if request.path == "keys":
                return failure(404, "not_found")
            if request.path == "latches":
                time.sleep(4)
            return Response({"succeeded": False, "latch": "1"}) if request.path != "conflicts" else failure(404, "http")

        node = MockNode(self, serve)
        self.assert_fails("conflict", self.connect(node, timeout=3).transact, lambda tx: (tx.get("a"), tx.get("b")))
        self.assertEqual(node.paths()[-1], "conflicts")

    def test_slow_function(self) -> None:
        def slow(tx: kvd.Transaction) -> None:
            time.sleep(0.2)
            tx.put("k", "")

        node = MockNode(self, lambda _: Response({"succeeded": True}))
        with self.assertRaisesRegex(kvd.Error, r"^unavailable: .* too slow: .* ran for [\d.]+ s, and the timeout is 0"):
            self.connect(node, timeout=0.1).transact(slow)
        self.assertEqual(node.paths(), [])
