"""The basic calls, and connections."""

import base64
import multiprocessing
import os
import pickle
import signal
import ssl
import time
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import kvd
from support import ENDPOINTS, NAMES, Case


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

    def test_keys_that_are_not_utf8(self) -> None:
        raw = self.name.encode() + b"\xff\xc3"
        self.client.txn([{"put": {"key_base64": base64.b64encode(raw).decode(), "text": "old"}}])
        key = self.client.list(self.name).kvs[0].key
        self.assertEqual(key.encode(errors="surrogateescape"), raw)

        self.client.transact(lambda tx: tx.put(key, "new" if tx.get(key) else "missing"))
        self.assertEqual(self.value(key), b"new")
        self.assertRaisesRegex(ValueError, "UTF-8", self.client.txn, [{"delete": {"prefix": key}}])
        self.assertTrue(self.client.delete(key))
        self.assertEqual(self.client.count(self.name), 0)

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
    def setUp(self) -> None:
        super().setUp()
        self.wait_for_slow_responses()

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
        self.assertEqual(self.proxy_first.increment(self.name), 1)

    def test_alarm_interrupts_a_call(self) -> None:
        def ring(*_: object) -> None:
            raise TimeoutError("timed out")

        self.addCleanup(signal.signal, signal.SIGALRM, signal.signal(signal.SIGALRM, ring))
        self.proxy.freeze()
        self.proxy.upload_rate = 1 << 16
        for phase, size in ("response", 1), ("upload", 64 << 20):
            value = bytes(size)
            with self.subTest(phase), self.assertRaises(TimeoutError):
                signal.setitimer(signal.ITIMER_REAL, 0.5)
                self.proxied.put(self.name, value)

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
        with mock.patch.object(kvd, "RETRY_TIMEOUT", 12), self.assert_fails("outcome_unknown"):
            self.proxied.increment(self.name)
        self.assertEqual(self.value(self.name), b"1")

    def test_sent_write_is_unknown_if_its_retry_is_denied(self) -> None:
        self.proxy.script = [403, "drop response", 403]
        with self.assert_fails("http"):
            self.proxied.increment(self.name)
        with self.assert_fails("outcome_unknown"):
            self.proxied.increment(self.name)
        self.assertEqual(self.value(self.name), b"1")
