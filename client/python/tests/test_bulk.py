"""Reads of many keys, and the requests of large transactions."""

import asyncio
import base64
import gc
import json
import warnings
from typing import Any

import kvd
from mock_node import MockCase, MockNode, Request, Response
from support import PROXY, Case


class BulkCase(Case):
    def setUp(self) -> None:
        super().setUp()
        self.wait_for_slow_responses()
        self.keys = [f"{self.name}/{number}" for number in range(20)]

    def take_requests(self) -> list[str]:
        """Returns the paths of the requests since the last call, without probes."""
        paths = [line.split()[1].partition("?")[0] for line in self.proxy.requests]
        self.proxy.requests.clear()
        return [path.removeprefix("/v1/") for path in paths if path != "/readyz"]

    def transact_async(self, fn: Any) -> Any:
        return asyncio.run(kvd.AsyncClient([PROXY]).transact(fn))


class TestGetMany(BulkCase):
    def test_one_request(self) -> None:
        stored = [*self.keys[::-2], self.name + "\udcff"]
        self.client.txn([{"put": {"key": key, "value": b"\xff", "ttl": 600}} for key in stored])
        want = [(key, self.client.get(key)) for key in stored]
        keys = [*self.keys[::-1], *stored]
        for found in self.proxied.get_many(iter(keys)), asyncio.run(kvd.AsyncClient([PROXY]).get_many(keys)):
            self.assertEqual(list(found.items()), want)
            self.assertEqual({kv.ttl for kv in found.values()}, {600})
        self.assertEqual((self.proxied.get_many([]), self.take_requests()), ({}, ["txn", "txn"]))

    def test_limits(self) -> None:
        keys = [f"{self.name}/{number}" for number in range(10_001)]
        self.assertEqual(self.client.get_many(keys[1:]), {})
        with self.assert_fails("invalid"):
            self.proxied.get_many(keys)
        with self.assert_fails("invalid"):
            self.proxied.transact(lambda tx: tx.get_many(keys))
        self.assertRaisesRegex(TypeError, "keys must be a list", self.proxied.get_many, "key")
        self.assertEqual(self.take_requests(), [])

    def test_values_exceed_a_response(self) -> None:
        for key in self.keys[:10]:
            self.client.put(key, bytes(1_000_000))
        self.assertEqual([len(kv.value) for kv in self.proxied.get_many(self.keys).values()], [1_000_000] * 10)
        self.assertEqual(self.take_requests(), ["txn", "txn"])

    def test_transaction_sees_its_own_writes(self) -> None:
        def run(tx: kvd.Transaction) -> list[tuple[str, str]]:
            tx.put(a, "new")
            tx.delete(b)
            tx.increment(c, 2)
            return [(key, kv.text) for key, kv in tx.get_many(self.keys).items()]

        a, b, c, d = self.keys[:4]
        self.client.txn([{"put": {"key": key, "value": "1"}} for key in (b, c, d)])
        self.assertEqual(self.proxied.transact(run), [(a, "new"), (c, "3"), (d, "1")])
        self.assertEqual(self.take_requests(), ["txn", "txn"])

    def test_commit_validates_present_and_missing_keys(self) -> None:
        async def run(tx: kvd.AsyncTransaction) -> None:
            seen.append([kv.text for kv in (await tx.get_many(self.keys)).values()])
            if len(seen) == 1:
                self.client.increment(self.keys[7])
            tx.put(self.name, "")

        for want in [[], ["1"]], [["1"], ["2"]]:
            seen: list[list[str]] = []
            self.transact_async(run)
            self.assertEqual(seen, want)


class TestSnapshot(MockCase):
    def test_keys_that_change_between_responses_are_read_at_the_first_revision(self) -> None:
        def version(key: str, revision: int) -> kvd.Json:
            fields = {"mod_revision": revision, "create_revision": 1, "version": 1, "lease": ""}
            return {"key": key, "value_base64": base64.b64encode(b"v").decode(), **fields}

        def serve(request: Request) -> Response:
            if request.path == "keys":
                return Response(version(request.params["key"], int(request.params["revision"]) - 1))
            if len(json.loads(request.body)["then"]) == 4:
                return Response({"revision": 7, "results": [{"get": {"kv": version("a", 1)}}, *[{"error": "-"}] * 3]})
            kvs = version("same", 7), version("changed", 8), None
            return Response({"revision": 9, "results": [{"get": {"kv": kv}} for kv in kvs]})

        found = self.connect(MockNode(self, serve)).get_many(["a", "same", "changed", "deleted"])
        self.assertEqual([kv.revision for kv in found.values()], [1, 7, 6, 6])


class TestRequests(BulkCase):
    def take_jobs(self) -> list[kvd.Message]:
        self.client.transact(lambda tx: [tx.push(self.name, key) for key in self.keys])
        return [self.pop(self.name) for _ in self.keys]

    def test_jobs_take_one_request(self) -> None:
        def run(tx: Any) -> list[kvd.Deferred[bool]]:
            results = []
            for queue, job in zip(self.keys, jobs):
                tx.ack(self.name, job)
                tx.push(queue, "")
                results += [tx.push_job(queue, "a", ""), tx.replace_job(queue, "a", "")]
                results += [tx.push_job(queue, "a", "")]
            return results

        async def run_async(tx: kvd.AsyncTransaction) -> list[kvd.Deferred[bool]]:
            return run(tx)

        for is_async in False, True:
            jobs = self.take_jobs()
            results = self.transact_async(run_async) if is_async else self.proxied.transact(run)
            self.assertEqual([result.value for result in results], [not is_async, True, False] * len(jobs))
            self.assertEqual((self.take_requests(), self.client.depth(self.name).taken), (["txn"], 0))

    def test_counters_take_one_read(self) -> None:
        def run(tx: kvd.Transaction) -> int:
            for key in self.keys:
                tx.increment(key)
                tx.increment("-" + key)
                tx.delete("-" + key)
            return len(tx.list(self.name))

        self.assertEqual(self.proxied.transact(run), len(self.keys))
        self.assertEqual(self.take_requests(), ["txn", "keys", "txn", "txn"])

    def test_conflict_renews_no_batch_and_a_lost_message_fails_it(self) -> None:
        def run(tx: kvd.Transaction) -> None:
            if not tx.get(self.name):
                self.client.put(self.name, "")
            for job in jobs:
                tx.ack(self.name, job)

        jobs = self.take_jobs()
        self.proxied.transact(run)
        self.assertEqual(self.take_requests(), ["keys", "txn", "latches", "keys", "txn"])

        jobs = self.take_jobs()
        self.client.ack(self.name, jobs[7])
        with self.assert_fails("not_taken"):
            self.proxied.transact(run)
        self.assertEqual(self.take_requests(), ["keys", "txn", "latches", "keys", "txn", f"queues/{self.name}/settle"])
        self.assertEqual(self.client.depth(self.name).taken, len(jobs) - 1)

    def test_size_is_checked_first(self) -> None:
        async def cancel(tx: kvd.AsyncTransaction) -> None:
            await asyncio.gather(*[tx.cancel_job(*job) for job in jobs])

        jobs = [(self.name, str(name)) for name in range(10_001)]
        with self.assert_fails("invalid"):
            self.proxied.transact(lambda tx: tx.job_states(jobs))
        with self.assert_fails("invalid"), warnings.catch_warnings():
            warnings.simplefilter("ignore", RuntimeWarning)  # the cancels are never awaited
            self.transact_async(cancel)
            gc.collect()
        self.assertRaisesRegex(TypeError, "pairs", self.proxied.transact, lambda tx: tx.job_states(("ab", "cd")))
        self.assertEqual(self.take_requests(), [])

    def test_cancels_share_one_read(self) -> None:
        def run(tx: kvd.Transaction) -> list[bool]:
            self.assertEqual(tx.job_states(jobs), states)
            canceled = [tx.cancel_job(*job) for job in jobs]
            self.assertEqual(tx.job_states(jobs), ["taken" if state == "taken" else "none" for state in states])
            return canceled

        async def run_async(tx: kvd.AsyncTransaction) -> list[bool]:
            return list(await asyncio.gather(*[tx.cancel_job(*job) for job in jobs]))

        jobs = [(self.name, "taken"), (self.name, "none"), *((queue, "a") for queue in self.keys), (self.keys[0], "a")]
        states = ["taken", "none", *["pending"] * (len(self.keys) + 1)]
        self.client.push_job(self.name, "taken", "")
        self.pop(self.name)
        for is_async in False, True:
            self.client.transact(lambda tx: [tx.push_job(queue, "a", "") for queue in self.keys])
            canceled = self.transact_async(run_async) if is_async else self.proxied.transact(run)
            self.assertEqual(json.dumps(canceled), json.dumps([False, False, *[True] * len(self.keys), False]))
            self.assertEqual(self.take_requests(), ["txn", "txn"])
            self.assertEqual(self.client.job_state(self.keys[-1], "a"), "none")

    def test_commit_validates_job_states(self) -> None:
        def run(tx: kvd.Transaction) -> None:
            seen.append(tx.job_states([(self.name, "a"), (self.name, "b")]))
            self.client.push_job(self.name, "b", "")
            tx.put(self.name, "")

        seen: list[Any] = []
        self.client.transact(run)
        self.assertEqual(seen, [["none", "none"], ["none", "pending"]])

    def test_gathered_gets_share_one_read(self) -> None:
        async def run(tx: kvd.AsyncTransaction) -> list[str | None]:
            first, *rest = [asyncio.create_task(tx.get(key)) for key in self.keys]
            await asyncio.sleep(0)
            first.cancel()  # it was about to send the request for all
            return [kv and kv.text for kv in await asyncio.gather(*rest)]

        self.client.put(self.keys[1], "x")
        self.assertEqual(self.transact_async(run), ["x", *[None] * (len(self.keys) - 2)])
        self.assertEqual(self.take_requests(), ["txn", "txn"])

    def test_cancel_is_a_bool(self) -> None:
        self.client.push_job(self.name, "a", "")
        self.assertTrue(self.client.transact(lambda tx: tx.cancel_job(self.name, "a") is True))
        self.assertTrue(self.client.transact(lambda tx: tx.cancel_job(self.name, "a") is False))
        self.assertIs(self.transact_async(lambda tx: tx.cancel_job(self.name, "a")), False)

    def test_async_cancel_cannot_be_used_without_an_await(self) -> None:
        async def run(tx: kvd.AsyncTransaction) -> None:
            await tx.job_states([(self.name, "a")])
            cancels.append(tx.cancel_job(self.name, "a"))
            tx.put(self.name, str(bool(cancels[0])))

        cancels: list[Any] = []
        self.client.push_job(self.name, "a", "")
        self.assertRaises(RuntimeError, self.transact_async, run)
        cancels[0].close()
        self.assertEqual((self.client.job_state(self.name, "a"), self.client.get(self.name)), ("pending", None))
