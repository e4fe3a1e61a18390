"""A slow request may use its whole timeout, but neither a hung node nor a dropped connection does."""

import asyncio
import re
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any
from unittest import mock

import kvd
from support import ENDPOINTS, PROXY, Case

TIMEOUT = 120
LARGE = bytes(1 << 19)


class TestSlowRequests(Case):
    def call_concurrently(self, endpoints: list[str], *calls: tuple[Any, ...]) -> None:
        """Makes each call with a blocking client and with an asyncio one."""
        with ThreadPoolExecutor(2 * len(calls)) as threads:
            results = []
            for method, *args in calls:
                blocking = kvd.Client(endpoints, timeout=TIMEOUT, randomize=False)
                asynchronous = kvd.AsyncClient(endpoints, timeout=TIMEOUT, randomize=False)
                results.append(threads.submit(getattr(blocking, method), *args))
                results.append(threads.submit(asyncio.run, getattr(asynchronous, method)(*args)))
        for result in results:
            result.result()

    def test_first_attempt_outlasts_the_attempt_limit(self) -> None:
        slow = kvd.REQUEST_TIMEOUT + 1
        self.proxy.delays = {"count_only": slow, "contains": slow}
        self.proxy.upload_rate = len(LARGE) / slow
        self.call_concurrently(
            [PROXY], ("put", self.name, LARGE), ("push", self.name, LARGE), ("count", self.name),
            ("search", "x", self.name), ("txn", [{"put": {"key": self.name, "value": LARGE[len(LARGE) // 4:]}}]),
        )
        # A write gets the time that is left after the request for its key.
        timeouts = [int(seconds) for seconds in re.findall(r"timeout=(\d+)000ms", " ".join(self.proxy.requests))]
        self.assertEqual((self.proxy.count("/v1/"), len(timeouts)), (10, 10))
        self.assertGreater(min(timeouts), TIMEOUT - slow * 2)

    def test_retry_of_a_small_request_has_no_attempt_limit(self) -> None:
        self.proxy.delays = {"/v1/": 1.5}
        with mock.patch.object(kvd, "REQUEST_TIMEOUT", 1):
            self.call_concurrently([PROXY], ("increment", self.name))
        self.assertEqual(self.value(self.name), b"2")

    def test_leave_a_hung_node(self) -> None:
        self.proxy.freeze()
        started = time.monotonic()
        self.call_concurrently(
            [PROXY, ENDPOINTS[-1]], ("put", self.name, LARGE), ("count", self.name), ("search", "x", self.name)
        )
        self.assertLess(time.monotonic() - started, TIMEOUT / 4)

    def test_upload_that_is_stuck_leaves_a_hung_node(self) -> None:
        """The node does not read the body, which fills the socket buffers."""
        def refuse_keys() -> None:
            with suppress(OSError):
                while True:
                    connection, _ = hung.accept()
                    self.addCleanup(connection.close)
                    if connection.recv(1024).startswith(b"POST /v1/idempotency-keys"):
                        connection.sendall(b"HTTP/1.1 404 Error\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")

        started = time.monotonic()
        with socket.create_server(("127.0.0.1", 0)) as hung, self.assert_fails("value_too_large"):
            threading.Thread(target=refuse_keys, daemon=True).start()
            endpoints = [f"http://127.0.0.1:{hung.getsockname()[1]}", ENDPOINTS[-1]]
            self.call_concurrently(endpoints, ("put", self.name, bytes(16 << 20)))
        self.assertLess(time.monotonic() - started, TIMEOUT / 4)


class TestDroppedConnections(Case):
    def setUp(self) -> None:
        super().setUp()
        self.proxy.delays = {"warm": 1}

    def test_blocking(self) -> None:
        """Trying each of the idle connections would take 40 s."""
        client = self.proxied.with_options(timeout=TIMEOUT)
        with ThreadPoolExecutor(8) as threads:
            list(threads.map(client.get, ["warm"] * 8))
        self.proxy.drop_silently()
        started = time.monotonic()
        self.assertEqual(client.count(self.name), 0)
        self.assertEqual([client.increment(self.name) for _ in range(8)], [*range(1, 9)])
        self.assertLess(time.monotonic() - started, 25)

    def test_asyncio(self) -> None:
        async def main() -> None:
            client = kvd.AsyncClient([PROXY], timeout=TIMEOUT)
            await asyncio.gather(*(client.get("warm") for _ in range(8)))
            self.proxy.drop_silently()
            with mock.patch.object(kvd, "REQUEST_TIMEOUT", 1):
                self.assertEqual(await client.count(self.name), 0)
                self.assertIsNone(await client.get(self.name))
            connections = len(self.proxy.connections)
            self.wait_for_slow_responses()
            self.assertEqual(await client.with_options(timeout=30).increment(self.name), 1)
            self.assertEqual(len(self.proxy.connections), connections + 1)

        asyncio.run(main())
