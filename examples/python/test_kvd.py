"""Tests the installed client against a cluster of three nodes, and kills the first one.

test/e2e/languages runs this file, and describes the environment variables.
"""

import multiprocessing
import os
import pickle
import signal
import socket
import ssl
import threading
import time
import unittest
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import Literal
from unittest import mock
from urllib.parse import urlsplit

import kvd

ENDPOINTS = os.environ["ENDPOINTS"].split(",")
PROXY = os.environ["PROXY_ENDPOINT"]
NAMES = ["a/b", "/a//b/", "a b+c", "100%", "%2F", ".", "..", "../x", "a?b=c&d#e", "q/pop", "ключ🔑", "a\r\nb: c"]

# What the proxy does with a request: pass it on, close the connection before or after the node has executed it, or
# never respond. A number is the status of an error that the proxy returns itself.
Action = Literal["forward", "drop request", "drop response", "hang"] | int


def address(endpoint: str) -> tuple[str, int]:
    url = urlsplit(endpoint)
    return url.hostname or "", url.port or 0


class Proxy:
    """Forwards connections to the last node. It applies the actions in script to the next requests, then default."""

    def __init__(self) -> None:
        self.script: list[Action] = []
        self.default: Action = "forward"
        self.connections: list[socket.socket] = []
        self._listener = socket.create_server(address(PROXY))
        self._acceptor = threading.Thread(target=self._accept)
        self._acceptor.start()

    def stop_listening(self) -> None:
        shut_down(self._listener)
        self._acceptor.join()
        self._listener.close()

    def disconnect(self) -> None:
        for connection in self.connections:
            shut_down(connection)

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                connection, _ = self._listener.accept()
                self.connections.append(connection)
                threading.Thread(target=self._serve, args=(connection,), daemon=True).start()

    def _serve(self, client: socket.socket) -> None:
        action: Action = "forward"

        def relay_responses() -> None:
            with suppress(OSError):
                while (data := node.recv(1 << 16)) and action != "drop response":
                    client.sendall(data)
            shut_down(client)

        with client, socket.create_connection(address(ENDPOINTS[-1])) as node, suppress(OSError):
            threading.Thread(target=relay_responses, daemon=True).start()
            while data := client.recv(1 << 16):
                if b" HTTP/1.1\r\n" in data:
                    action = self.script.pop(0) if self.script else self.default
                if isinstance(action, int):
                    client.sendall(b"HTTP/1.1 %d Error\r\nContent-Length: 0\r\nConnection: close\r\n\r\n" % action)
                elif action == "drop request":
                    break
                elif action != "hang":
                    node.sendall(data)
            shut_down(node)


def shut_down(connection: socket.socket) -> None:
    with suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)


class Case(unittest.TestCase):
    def setUp(self) -> None:
        self.name = self.id()
        self.client = kvd.Client(ENDPOINTS)
        self.proxy = Proxy()
        self.proxied = kvd.Client([PROXY])
        self.addCleanup(self.proxy.disconnect)
        self.addCleanup(self.proxy.stop_listening)

    @contextmanager
    def assert_fails(self, reason: str) -> Iterator[None]:
        with self.assertRaises(kvd.Error) as raised:
            yield
        self.assertEqual(raised.exception.reason, reason, raised.exception)

    def value(self, key: str) -> bytes | None:
        kv = self.client.get(key)
        return kv.value if kv else None

    def pop(self, queue: str) -> kvd.Message:
        message = self.client.pop(queue, wait=30)
        assert message, f"queue {queue!r} is empty"
        return message


class TestCalls(Case):
    def test_errors_can_be_pickled(self) -> None:
        error = pickle.loads(pickle.dumps(kvd.Error("unavailable", "no leader", retryable=True)))
        self.assertEqual((str(error), error.reason, error.retryable), ("unavailable: no leader", "unavailable", True))

    def test_names_stay_text(self) -> None:
        for name in NAMES:
            with self.subTest(name):
                revision = self.client.put(name, name.encode())
                self.assertEqual(self.client.get(name), kvd.KeyValue(name, name.encode(), revision))
                self.assertIn(name, [kv.key for kv in self.client.list(name).kvs])
                self.assertEqual(next(self.client.watch(name, revision - 1))[1].key, name)
                self.assertTrue(self.client.compare_and_swap(name, b"", revision))
                with self.client.hold(name, 30) as held:
                    self.assertEqual(held.lock["lock"], name)
                    self.client.txn([{"push": {"queue": name, "text": name}}], fences=[held.lock])
                self.client.nack(name, self.pop(name))
                message = self.pop(name)
                self.assertEqual((message.value, message.attempts), (name.encode(), 2))
                self.client.ack(name, message)
                self.assertTrue(self.client.delete(name))

    def test_token_stays_in_its_header(self) -> None:
        with self.assertRaisesRegex(ValueError, "one line"):
            kvd.Client(ENDPOINTS, "a\r\nb: c")

    def test_list_reads_all_pages_and_watch_continues(self) -> None:
        keys = [f"{self.name}/{i:04}" for i in range(1100)]
        for i in range(0, len(keys), 100):
            self.client.txn([{"put": {"key": key, "text": ""}} for key in keys[i:i + 100]])
        listing = self.client.list(self.name)
        self.assertEqual([kv.key for kv in listing.kvs], keys)

        revision = self.client.put(keys[0], b"new")
        change = next(self.client.watch(self.name, listing.revision))
        self.assertEqual(change, ("put", kvd.KeyValue(keys[0], b"new", revision)))
        self.assertEqual(self.client.list("absent").kvs, [])

    def test_compare_and_swap(self) -> None:
        created = self.client.compare_and_swap(self.name, b"1", 0)
        assert created
        self.assertIsNone(self.client.compare_and_swap(self.name, b"2", 0))
        self.proxy.script = ["drop response"]
        self.assertTrue(self.proxied.compare_and_swap(self.name, b"\xff", created, ttl=600.5))
        self.assertIsNone(self.client.compare_and_swap(self.name, b"4", created))
        self.assertEqual(self.value(self.name), b"\xff")

    def test_nack_with_delay(self) -> None:
        self.client.push(self.name, b"job")
        self.client.nack(self.name, self.pop(self.name), delay=600)
        self.assertIsNone(self.client.pop(self.name, wait=0.1))
        self.assertEqual(self.client.request("GET", f"queues/{self.name}")["delayed"], 1)

    def test_value_too_large(self) -> None:
        with self.assert_fails("value_too_large"):
            self.client.put(self.name, bytes(16 << 20))


class TestConnections(Case):
    def test_reuse(self) -> None:
        for _ in range(3):
            self.proxied.increment(self.name)
            self.assertIsNone(self.proxied.get("absent"))
            self.assertIsNone(self.proxied.pop("absent"))
        self.assertEqual(len(self.proxy.connections), 1)

    def test_threads_share_a_client(self) -> None:
        with ThreadPoolExecutor(4) as threads:
            self.assertEqual(sorted(threads.map(self.proxied.increment, [self.name] * 40)), list(range(1, 41)))

    def test_other_processes_open_their_own_connections(self) -> None:
        self.proxied.increment(self.name)
        child = multiprocessing.get_context("fork").Process(target=self.proxied.increment, args=(self.name,))
        child.start()
        child.join()
        self.assertEqual(pickle.loads(pickle.dumps(self.proxied)).increment(self.name), 3)
        self.assertEqual(self.proxied.increment(self.name), 4)
        self.assertEqual(len(self.proxy.connections), 3)

    def test_write_is_applied_once_on_a_closed_connection(self) -> None:
        self.proxied.increment(self.name)
        self.proxy.disconnect()
        self.assertEqual(self.proxied.increment(self.name), 2)
        self.proxy.script = ["drop request"]
        self.assertEqual(self.proxied.increment(self.name), 3)
        self.proxy.script = ["drop response", 503]
        self.assertEqual(self.proxied.increment(self.name), 4)
        self.assertEqual(self.value(self.name), b"4")

    def test_nothing_sent_fails_immediately(self) -> None:
        self.proxied.get(self.name)
        self.proxy.stop_listening()
        self.proxy.disconnect()

        started = time.monotonic()
        with self.assert_fails("unavailable"):
            self.proxied.put(self.name, b"1")
        with self.assert_fails("unavailable"):
            next(self.proxied.watch(self.name, 1))
        self.assertLess(time.monotonic() - started, kvd.RETRY_TIMEOUT / 2)
        self.assertEqual(kvd.Client([PROXY, ENDPOINTS[-1]]).increment(self.name), 1)

    def test_tls(self) -> None:
        endpoints = [os.environ["TLS_ENDPOINT"]]
        with self.assertRaisesRegex(kvd.Error, "^unavailable: cannot connect.*certificate"):
            kvd.Client(endpoints).increment(self.name)
        trusting = kvd.Client(endpoints, tls=ssl.create_default_context(cafile=os.environ["TLS_CA"]))
        self.assertEqual([trusting.increment(self.name) for _ in range(2)], [1, 2])

    def test_sent_write_is_unknown_if_the_node_is_gone(self) -> None:
        self.proxied.get(self.name)
        self.proxy.stop_listening()
        self.proxy.script = ["drop response"]
        with mock.patch.object(kvd, "RETRY_TIMEOUT", 1), self.assert_fails("outcome_unknown"):
            self.proxied.increment(self.name)
        self.assertEqual(self.value(self.name), b"1")

    def test_sent_write_is_unknown_if_its_retry_is_denied(self) -> None:
        self.proxy.script = [403, "drop response", 403]
        with self.assert_fails("http"):
            self.proxied.increment(self.name)
        with self.assert_fails("outcome_unknown"):
            self.proxied.increment(self.name)
        self.assertEqual(self.value(self.name), b"1")


class TestLocks(Case):
    def test_renewed_past_an_unreachable_node(self) -> None:
        with kvd.Client([PROXY, ENDPOINTS[-1]]).hold(self.name, 5) as held:
            self.proxy.default = "hang"
            with self.assert_fails("locked"):
                self.client.lock(self.name, 30, wait=6)
            self.assertFalse(held.lost)
        self.client.unlock(self.client.lock(self.name, 30))

    def test_wait_longer_than_ttl(self) -> None:
        self.client.lock(self.name, 5)
        with self.client.hold(self.name, 4, wait=60) as held:
            self.assertFalse(held.wait_lost(0.1))

    def test_loss_is_reported_before_the_next_grant(self) -> None:
        with self.assert_fails("lock_lost"), ThreadPoolExecutor() as threads, self.proxied.hold(self.name, 3.5) as held:
            self.proxy.default = "hang"
            notified = threads.submit(held.wait_lost)
            self.client.lock(self.name, 30, wait=60)
            self.assertTrue(notified.done() and held.lost)

    def test_release_by_another_client(self) -> None:
        with self.assert_fails("lock_lost"), self.client.hold(self.name, 9) as held:
            self.client.unlock(held.lock)
            self.assertTrue(held.wait_lost(7))
        with self.assert_fails("lock_lost"), self.client.hold(self.name, 600) as held:
            self.client.unlock(held.lock)

    def test_released_after_an_exception(self) -> None:
        with self.assertRaises(KeyError), self.client.hold(self.name, 600):
            raise KeyError
        self.client.unlock(self.client.lock(self.name, 30))


class TestNodeFailure(Case):
    """unittest runs classes in alphabetical order, so this one is last."""

    def test_lock_and_writes_survive(self) -> None:
        ttl = 12
        with self.client.hold(self.name, ttl) as held, ThreadPoolExecutor(4) as threads:
            numbers = threads.map(self.client.increment, [self.name] * 40)
            first = next(numbers)
            os.kill(int(os.environ["FIRST_NODE_PID"]), signal.SIGKILL)
            self.assertEqual(sorted([first, *numbers]), list(range(1, 41)))
            self.assertFalse(held.wait_lost(ttl))
            self.client.txn([{"delete": {"key": self.name}}], fences=[held.lock])


if __name__ == "__main__":
    unittest.main()
