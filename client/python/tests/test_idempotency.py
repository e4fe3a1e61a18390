"""Each write has an idempotency key of its own, which a node has issued."""

import asyncio
import copy
import itertools
import math
import multiprocessing
import os
import pickle
import threading
import time
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest import mock

import kvd
from mock_node import KEYS, MockCase, MockNode, Request, Response, failure

RESULT = {"revision": 1, "number": 1, "lock": "l", "token": 1, "lease": "1", "id": "1", "text": "", "attempts": 1}
INVALID = failure(422, "idempotency_key_invalid")
Step = Response | None | Callable[[], Response | None]


def with_key(response: Response, key: str = "offered", is_truncated: bool = False) -> Response:
    return Response(response.body, response.status, {"Next-Idempotency-Key": key}, is_truncated)


class KeyCase(MockCase):
    """The node issues the keys a, b and so on, and appends "+" for the next key. Its script overrides responses."""

    def setUp(self) -> None:
        super().setUp()
        self.script: list[Step] = []
        self.letters = map(chr, itertools.count(ord("a")))
        self.node = MockNode(self, self.serve, hides_keys=False)
        self.client = self.connect(self.node)

    def serve(self, request: Request) -> Response | None:
        if self.script:
            step = self.script.pop(0)
            return step() if callable(step) else step
        if request.path == KEYS:
            return Response({"key": next(self.letters)})
        return with_key(Response(RESULT), request.headers.get("Idempotency-Key", "none") + "+")

    def put(self, client: Any = None) -> None:
        self.call((client or self.client).put, "k", "")

    def sent(self) -> str:
        """Returns the keys since the last call. "?" is a request for a key, "-" has none, and "!" marks a resend."""
        def describe(request: Request) -> str:
            key = request.headers.get("Idempotency-Key", "?" if request.path == KEYS else "-")
            return key + {None: "", "1": "!"}[request.headers.get("Idempotency-Retry")]

        keys = " ".join(map(describe, self.node.requests))
        self.node.requests.clear()
        return keys

    def warm_up(self) -> None:
        self.put()
        self.assertEqual(self.sent(), "? a")

    def shift_clock(self, name: str, seconds: float) -> None:
        clock = getattr(time, name)
        patch = mock.patch.object(time, name, lambda: clock() + seconds)
        patch.start()
        self.addCleanup(patch.stop)


class TestKeys(KeyCase):
    def test_each_response_supplies_the_next_key(self) -> None:
        self.client = self.connect(self.node, token="secret")
        self.put()
        self.assertEqual(self.node.requests[0].headers["Authorization"], "Bearer secret")
        self.put(self.client.with_options(timeout=30))
        self.script = [with_key(failure(409, "locked"), "x"), with_key(Response({}, 204), "y")]
        self.assert_fails("locked", self.client.lock, "l", 30)
        self.assertIsNone(self.call(self.client.pop, "q"))
        self.put()
        self.assertEqual(self.sent(), "? a a+ a++ x y")

    def test_only_a_complete_and_final_response_supplies_one(self) -> None:
        self.warm_up()
        self.script = [
            with_key(failure(503, "unavailable")), with_key(Response(RESULT), is_truncated=True), None,
            with_key(failure(500, "internal")),
        ]
        self.assert_fails("outcome_unknown", self.put)
        self.put()
        self.assertEqual(self.sent(), "a+ a+! a+! a+! ? b")

        self.script = [with_key(failure(409, "locked"), is_truncated=True), failure(409, "locked")]
        self.assertRaises(kvd.Error, self.put)
        self.script = []
        self.put()
        self.assertEqual(self.sent().split()[-2:], ["?", "c"])

    def test_a_key_ages_on_either_clock(self) -> None:
        self.warm_up()
        for (clock, seconds), key in zip([("monotonic", 10), ("time", 10), ("time", -60)], "bcd"):
            self.shift_clock(clock, seconds)
            self.put()
            self.assertEqual(self.sent(), f"? {key}", clock)

    def test_a_key_ages_while_its_response_is_unread(self) -> None:
        def freeze() -> Response:
            self.shift_clock("time", 10)
            return with_key(Response(RESULT | {"key": "old"}), "old")

        self.warm_up()
        self.script = [freeze, freeze]
        self.put()
        self.put()
        self.assertEqual(self.sent(), "a+ ? ? b")

    def test_repeatable_requests_use_no_key(self) -> None:
        self.call(self.client.renew, RESULT)
        self.assertEqual(self.sent(), "-")
        self.warm_up()
        self.call(self.client.renew_lease, "1")
        self.call(self.client.renew_message, "q", kvd.Message("1", b"", 1))
        self.put()
        self.assertEqual(self.sent(), "- - a+")

    def test_an_old_cluster_gets_no_write(self) -> None:
        for response in failure(404, "not_found"), failure(409, "refused"), Response({}):
            self.script = [response]
            self.assert_fails("unsupported", self.client.delete, "k")
            self.assertEqual(self.sent(), "?")

    def test_a_denied_request_for_a_key_fails_the_call(self) -> None:
        for status, reason in (401, "unauthenticated"), (403, "denied"):
            self.script = [None, failure(status, reason)]
            self.assert_fails(reason, self.put)
            self.assertEqual(self.sent(), "? ?")

    def test_a_failed_request_for_a_key_has_sent_nothing(self) -> None:
        broken = MockNode(self, lambda _: None, hides_keys=False)
        busy = MockNode(self, lambda _: failure(503, "unavailable"), hides_keys=False)
        self.put(self.connect(broken, busy, self.node))
        self.assertEqual((broken.paths(), busy.paths(), self.sent()), ([KEYS], [KEYS], "? a"))
        self.assert_fails("unavailable", self.put, self.connect(broken, busy, timeout=1))
        self.assertLess(len(busy.requests), 20, "no backoff")

    def test_a_wait_reports_that_it_gets_no_key(self) -> None:
        self.script = [failure(503, "unavailable")] * 3
        with self.assertLogs("kvd", "WARNING") as logs:
            self.assertTrue(self.call(self.client.pop, "q", math.inf))
        self.assertEqual((len(logs.records), self.sent()), (1, "? ? ? ? a"))

    def stack_two_keys(self) -> None:
        def put_meanwhile() -> Response:
            self.put()
            return with_key(Response(RESULT), "top")

        self.warm_up()
        self.script = [put_meanwhile]
        self.put()
        self.assertEqual(self.sent(), "a+ ? b")

    def test_an_invalid_key_is_replaced_once(self) -> None:
        self.stack_two_keys()
        self.script = [INVALID, Response({"key": "new"}), Response(RESULT)]
        self.put()
        self.script = [Response({"key": "x"}), INVALID, Response({"key": "y"}), INVALID]
        self.assert_fails("idempotency_key_invalid", self.put)
        self.assertEqual(self.sent(), "top ? new ? x ? y")

    def test_an_invalid_key_in_a_resend_leaves_the_outcome_unknown(self) -> None:
        self.stack_two_keys()
        self.script = [None, INVALID]
        self.assert_fails("outcome_unknown", self.put)
        self.put()
        self.assertEqual(self.sent(), "top top! ? c")

    def test_an_expired_request_drops_all_keys(self) -> None:
        self.stack_two_keys()
        self.script = [with_key(failure(409, "request_expired"))]
        self.assert_fails("request_expired", self.put)
        self.put()
        self.assertEqual(self.sent(), "top ? c")

    def cancel_lock_at(self, response: Response | None) -> None:
        def cancel() -> Response | None:
            canceled.set()
            return response

        canceled = threading.Event()
        self.script = [cancel]
        # The client must notice the response before the cancellation.
        with mock.patch("kvd._blocking._TICK", 60), mock.patch("kvd._aiohttp._TICK", 60):
            self.assert_fails("canceled", self.client.with_options(cancel=canceled).lock, "l", 30, 60)

    def test_a_canceled_wait_is_resent_only_if_it_is_pending(self) -> None:
        self.cancel_lock_at(Response({"key": "unused"}))
        self.assertEqual(self.sent(), "?")

        self.warm_up()
        self.cancel_lock_at(None)
        self.assertEqual(self.sent(), "a+ a+! a++")

        self.cancel_lock_at(with_key(failure(409, "locked")))
        self.put()
        self.assertEqual(self.sent(), "a+++ offered")


class TestAsyncKeys(TestKeys):
    new_client = kvd.AsyncClient


class TestSharing(KeyCase):
    def overlap_cold_starts(self, count: int) -> None:
        """No request for a key gets its response until all have arrived."""
        def issue(key: str) -> Response:
            barrier.wait(60)
            return Response({"key": key})

        barrier = threading.Barrier(count)
        self.script = [lambda: issue(str(uuid.uuid4()))] * count

    def assert_distinct(self, writes: int) -> None:
        keys = [key for key in self.sent().split() if key != "?"]
        self.assertEqual((len(keys), len(set(keys))), (writes, writes), keys)

    def test_threads(self) -> None:
        self.overlap_cold_starts(8)
        with ThreadPoolExecutor(8) as threads:
            list(threads.map(self.put, [self.client] * 80))
        self.assert_distinct(80)

    def test_tasks(self) -> None:
        async def write(client: kvd.AsyncClient) -> None:
            for _ in range(10):
                await client.put("k", "")

        async def main() -> None:
            await asyncio.gather(*map(write, [kvd.AsyncClient([self.node.url])] * 8))

        self.overlap_cold_starts(8)
        asyncio.run(main())
        self.assert_distinct(80)

    def test_copies(self) -> None:
        self.warm_up()
        for client in pickle.loads(pickle.dumps(self.client)), copy.deepcopy(self.client), self.client:
            self.put(client)
        self.assertEqual(self.sent(), "? b ? c a+")

    def in_child(self, action: Callable[[], object]) -> None:
        child = multiprocessing.get_context("fork").Process(target=action)
        child.start()
        child.join()
        self.assertEqual(child.exitcode, 0)

    def test_fork_during_a_call_of_another_thread(self) -> None:
        def fork_meanwhile() -> Response:
            self.put()
            self.in_child(self.put)
            return Response(RESULT)

        self.warm_up()
        self.script = [fork_meanwhile]
        self.put()
        self.put()
        self.assertEqual(self.sent(), "a+ ? b ? c b+")

    def test_descendants_with_the_same_process_id(self) -> None:
        def child() -> None:
            self.put()
            self.in_child(self.put)
            self.put()

        with mock.patch.object(os, "getpid", return_value=os.getpid()):
            self.warm_up()
            self.in_child(child)
            self.put()
        self.assertEqual(self.sent(), "? b ? c b+ a+")

    def test_fork_that_skips_the_handlers(self) -> None:
        self.warm_up()
        with mock.patch.object(os, "getpid", return_value=os.getpid() + 1):
            self.put()
        self.assertEqual(self.sent(), "? b")
