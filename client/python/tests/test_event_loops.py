"""AsyncClient outlives event loops, and cleans up under the repeated cancellation of an anyio cancel scope."""

import asyncio
import gc
import math
import time
import warnings
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor

import kvd
from support import ENDPOINTS, PROXY, Case, until


class TestEventLoops(Case):
    def test_successive_and_concurrent_loops_leak_nothing(self) -> None:
        client = kvd.AsyncClient(ENDPOINTS)
        gc.collect()
        with warnings.catch_warnings(record=True) as caught, self.assertNoLogs("asyncio"):
            warnings.simplefilter("always")
            self.assertEqual([asyncio.run(client.increment(self.name)) for _ in range(3)], [1, 2, 3])
            with ThreadPoolExecutor(4) as threads:
                numbers = threads.map(asyncio.run, [client.increment(self.name) for _ in range(8)])
            self.assertEqual(sorted(numbers), [*range(4, 12)])
            asyncio.run(client.close())
            gc.collect()
        self.assertEqual([str(warning.message) for warning in caught], [])


class TestRepeatedCancellation(Case):
    def cancel(self, call: Callable[[kvd.AsyncClient], Awaitable[object]], when: Callable[[], object]) -> None:
        """The client and the loop are closed as soon as the call has ended."""

        async def request() -> None:
            async with kvd.AsyncClient([PROXY]) as client:
                await call(client)

        async def main() -> None:
            task = asyncio.create_task(request())
            await asyncio.to_thread(until, when)
            while task.cancel():
                await asyncio.sleep(0.001)
            self.assertTrue(task.cancelled())

        asyncio.run(main())

    def test_hold_releases_its_lock(self) -> None:
        async def hold(client: kvd.AsyncClient) -> None:
            async with client.hold(self.name, 600) as held:
                holds.append(held)
                await asyncio.sleep(600)

        holds: list[kvd.AsyncHeldLock] = []
        self.cancel(hold, when=lambda: holds)
        until(lambda: self.client.leader(self.name) is None)

    def test_hung_node_does_not_delay_it_until_the_ttl(self) -> None:
        async def hold(client: kvd.AsyncClient) -> None:
            async with client.hold(self.name, 600):
                self.proxy.freeze()
                await asyncio.sleep(600)

        started = time.monotonic()
        self.cancel(hold, when=lambda: self.proxy.default == "hang")
        self.assertLess(time.monotonic() - started, kvd.RETRY_TIMEOUT * 2 / 3)

    def test_worker_releases_its_job(self) -> None:
        async def handle(job: kvd.Job) -> None:
            jobs.append(job)
            await asyncio.sleep(600)

        jobs: list[kvd.Job] = []
        self.client.push(self.name, "")
        self.cancel(lambda client: client.work(self.name, handle, visibility=600), when=lambda: jobs)
        self.assertEqual(self.pop(self.name).attempts, 1)

    def test_worker_acknowledges_a_finished_job(self) -> None:
        self.client.push(self.name, "")
        self.proxy.script = ["forward", 503, 503, 503]
        self.cancel(
            lambda client: client.work(self.name, lambda job: asyncio.sleep(0), visibility=600),
            when=lambda: self.proxy.count("/settle"),
        )
        until(lambda: self.client.depth(self.name) == kvd.Depth(0, 0, 0, 0))

    def test_waits_give_back_what_they_have_obtained(self) -> None:
        async def unheard(call: Awaitable[object]) -> None:
            """The node executes the request, but its response never arrives."""
            self.proxy.script = ["swallow response"]
            await call

        name = self.name
        self.cancel(lambda client: unheard(client.lock(name, 600, math.inf)), when=lambda: self.client.leader(name))
        until(lambda: self.client.leader(name) is None)

        self.client.push(name, "")
        self.cancel(
            lambda client: unheard(client.pop(name, math.inf, visibility=600)),
            when=lambda: self.client.depth(name).taken,
        )
        self.assertEqual(self.pop(name).attempts, 1)
