"""Waits are cheap, and calls survive an ordinary proxy."""

import asyncio
import math
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from email.utils import formatdate
from typing import cast
from unittest import mock

import kvd
from mock_node import MockCase, MockNode, Request, Response, failure
from support import PROXY, Case, until


class TestThrottling(MockCase):
    def test_408_and_429_are_retried_after_the_requested_time(self) -> None:
        def serve(request: Request) -> Response:
            times.append(time.monotonic())
            return responses.pop(0)

        times: list[float] = []
        responses = [
            Response(b"", 429, {"Retry-After": formatdate(time.time() + 3, usegmt=True)}),
            Response(b"", 429, {"Retry-After": "2"}), Response(b"", 408, {"Retry-After": "soon"}),
            Response({"push_id": "p"}),
        ]
        started = time.monotonic()
        node = MockNode(self, serve)
        self.assertEqual(self.call(self.connect(node).push, "q", ""), "p")
        self.assertGreater(times[1] - started, 1.9)
        self.assertGreater(times[2] - times[1], 1.9)
        self.assertEqual(len({request.headers["Idempotency-Key"] for request in node.requests}), 1)

    def test_error_has_the_status(self) -> None:
        for status, reason in (413, "http"), (429, "unavailable"):
            node = MockNode(self, lambda _: Response(b"<html>", status, {"Retry-After": "3600"}))
            with self.assertRaisesRegex(kvd.Error, f"^{reason}.*status {status}: <html>") as raised:
                self.call(self.connect(node, timeout=3).get, "k")
            self.assertEqual((raised.exception.status, len(node.requests)), (status, 1))

    def test_pop_and_observe_wait_less_than_a_minute(self) -> None:
        async def observe() -> None:
            async for _ in client.observe("l"):
                pass

        node = MockNode(self, lambda r: failure(403, "denied") if "wait" in r.params else Response({"queue": []}))
        client = self.connect(node)
        self.assert_fails("denied", client.pop, "q", math.inf)
        self.assert_fails("denied", (lambda: list(client.observe("l"))) if self.new_client is kvd.Client else observe)
        waits = [int(request.params["wait"][:-2]) for request in node.requests if "wait" in request.params]
        self.assertEqual([wait <= 50_000 for wait in waits], [True, True])


class TestAsyncThrottling(TestThrottling):
    new_client = kvd.AsyncClient


class TestWaits(Case):
    def test_lock_waiters_keep_their_places_when_they_reconnect(self) -> None:
        holder = self.client.lock(self.name, 600)
        with self.assertNoLogs("kvd"), ThreadPoolExecutor() as threads:
            with mock.patch("kvd._transport._MAX_SILENCE", 1):
                first = threads.submit(self.proxied.request, "POST", f"locks/{self.name}", ttl=600, wait=200)
                until(lambda: len(self.client.contenders(self.name)) == 2)
                second = threads.submit(lambda: asyncio.run(kvd.AsyncClient([PROXY]).lock(self.name, 600, math.inf)))
                until(lambda: len(self.client.contenders(self.name)) == 3)
                places = [contender.token for contender in self.client.contenders(self.name)[1:]]
                until(lambda: self.proxy.count("POST /v1/locks") >= 10)
                attempts = self.proxy.count("?ttl=")

            # On a busy host, an attempt of one second would be gone before the node could report the grant.
            until(lambda: self.proxy.count("?ttl=") > attempts)
            self.client.unlock(holder)
            self.client.unlock(cast(kvd.Lock, first.result(60)))
            self.assertEqual([first.result()["token"], second.result(60)["token"]], places)

    def test_throttled_renewal_keeps_the_lock(self) -> None:
        with self.proxied.hold(self.name, 12) as held:
            self.proxy.script = [429, 408]
            until(lambda: self.proxy.count("&lease=") >= 3 or held.lost)
            self.assertFalse(held.lost)

    def test_waits_share_probes_and_do_not_poll(self) -> None:
        class CountingEvent(threading.Event):
            checks = 0

            def is_set(self) -> bool:
                self.checks += threading.current_thread().name != "kvd events"
                return super().is_set()

        async def wait_in_tasks() -> None:
            client = kvd.AsyncClient([PROXY]).with_options(cancel=cancel)
            await asyncio.gather(*(client.pop(self.name, math.inf) for _ in range(20)), return_exceptions=True)

        def wait_in_thread() -> None:
            with suppress(kvd.Error):
                self.proxied.with_options(cancel=cancel).pop(self.name, math.inf)

        cancel = CountingEvent()
        self.wait_for_slow_responses()
        with ThreadPoolExecutor(21) as threads:
            try:
                for _ in range(20):
                    threads.submit(wait_in_thread)
                threads.submit(lambda: asyncio.run(wait_in_tasks()))
                until(lambda: self.proxy.count("/pop") >= 40 and self.proxy.count("/readyz"))
                checks, probes, began = cancel.checks, self.proxy.count("/readyz"), time.monotonic()
                until(lambda: self.proxy.count("/readyz") >= probes + 4)
                checks, probes = cancel.checks - checks, self.proxy.count("/readyz") - probes
                rounds = (time.monotonic() - began) / 2 + 1
            finally:
                cancel.set()
        self.assertLessEqual(probes, 2 * rounds)
        self.assertLess(checks, 40 * 5, "polling ten times a second would take at least 40 * 20 checks")
