"""What AsyncClient does not share with Client: its HTTP library, its tasks, and their cancellation."""

import asyncio
import math
import os
import ssl
import unittest
from contextlib import aclosing
from typing import Any

import kvd
from support import ENDPOINTS, NAMES, PROXY, Case, until


class TestAsyncio(Case, unittest.IsolatedAsyncioTestCase):
    def connect(self, *endpoints: str, tls: ssl.SSLContext | None = None) -> kvd.AsyncClient:
        asyncio.get_running_loop().set_debug(False)
        client = kvd.AsyncClient(endpoints, tls=tls, randomize=False)
        self.addAsyncCleanup(client.close)
        return client

    async def test_has_all_methods(self) -> None:
        self.assertEqual(*({name for name in dir(c) if name[0] != "_"} for c in (kvd.Client, kvd.AsyncClient)))

    async def test_names_stay_text(self) -> None:
        self.wait_for_slow_responses()
        client = self.connect(PROXY)
        for name in NAMES:
            self.assertEqual((await client.request("GET", "locks/%2E%2E"))["lock"], "..")
            lock = await client.lock(self.name + name, 600)
            self.assertEqual(lock["lock"], self.name + name)
            await client.put(self.name + name, name, fences=[lock])
            self.assertEqual(self.value(self.name + name), name.encode())
        self.assertEqual(len(self.proxy.connections), 1)

    async def test_connection_failures(self) -> None:
        self.proxy.script = ["drop response", 503, "drop request"]
        self.assertEqual(await self.connect(PROXY).increment(self.name), 1)
        self.proxy.stop_listening()
        for endpoint in PROXY, os.environ["TLS_ENDPOINT"]:
            with self.assert_fails("unavailable"):
                await self.connect(endpoint).put(self.name, "")
        trusting = self.connect(os.environ["TLS_ENDPOINT"], tls=ssl.create_default_context(cafile=os.environ["TLS_CA"]))
        self.assertEqual(await trusting.increment(self.name), 2)

    async def test_hold_leaves_a_hung_node_and_is_renewed(self) -> None:
        client = self.connect(PROXY, ENDPOINTS[-1])
        self.proxy.freeze()
        async with client.hold(self.name, 20, math.inf) as held:
            self.assertFalse(await held.wait_lost(21))
            await client.put(self.name, "", fences=[held.lock])
        self.assertIsNone(await client.leader(self.name))

    async def test_canceled_tasks_leave_nothing(self) -> None:
        client = self.connect(*ENDPOINTS)
        holder, tasks_before = await client.lock(self.name, 600), asyncio.all_tasks()
        waits = asyncio.gather(
            client.pop(self.name, math.inf), client.watch(self.name).__anext__(), client.lock(self.name, 600, math.inf),
            return_exceptions=True,
        )
        await asyncio.to_thread(until, lambda: len(self.client.contenders(self.name)) == 2)
        waits.cancel()
        with self.assertRaises(asyncio.CancelledError):
            await waits
        self.assertEqual(asyncio.all_tasks(), tasks_before)

        await client.unlock(holder)
        await client.lock(self.name, 600, wait=60)
        await client.push(self.name, "")
        self.assertEqual(self.pop(self.name).attempts, 1)

    async def test_transact_rejects_a_plain_function(self) -> None:
        def write(tx: kvd.AsyncTransaction) -> Any:
            tx.put(self.name, "")

        with self.assertRaisesRegex(TypeError, "async def"):
            await self.connect(*ENDPOINTS).transact(write)
        self.assertIsNone(self.value(self.name))

    async def test_worker_with_a_transaction(self) -> None:
        client, stop = self.connect(*ENDPOINTS), asyncio.Event()

        async def handle(job: kvd.Job) -> None:
            async def append(tx: kvd.AsyncTransaction) -> None:
                kv = await tx.get(self.name)
                tx.put(self.name, (kv.text if kv else "") + job.text)
                tx.ack(self.name, job)

            await client.transact(append)

        revision = await client.put(self.name, "a")
        with self.assertNoLogs("kvd"):
            working = asyncio.create_task(client.work(self.name, handle, stop=stop))
            await client.push(self.name, "b")
            async with aclosing(client.watch(self.name, revision)) as changes:
                self.assertEqual((await changes.__anext__())[1].text, "ab")
            stop.set()
            await working
        self.assertEqual(await client.depth(self.name), kvd.Depth(0, 0, 0, 0))
