"""A watch starts at its call, and yields whole revisions, also across reconnects."""

import asyncio
import gc
import json
import threading
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import datetime, timedelta
from typing import Any

import kvd
from mock_node import MockCase, MockNode, Request, Response
from support import PROXY, Case


class TestRevisions(Case):
    def rotate(self, value: str) -> int:
        puts = [{"put": {"key": f"{self.name}/{name}", "text": value}} for name in ("password", "user")]
        return self.client.txn(puts)["revision"]

    def summary(self, revision: kvd.Revision) -> tuple[bool, list[str]]:
        return revision.initial, sorted(kv.text for _, kv in revision.changes)

    def test_initial_keys_are_yielded_even_if_there_are_none(self) -> None:
        with closing(self.client.watch_revisions(self.name, initial=True)) as revisions:
            first = next(revisions)
            self.assertEqual(self.summary(first), (True, []))
            written = self.rotate("1")
            second = next(revisions)
        self.assertEqual((second.revision, self.summary(second)), (written, (False, ["1", "1"])))
        self.assertEqual(next(self.client.watch_revisions(self.name, first.revision)), second)
        self.assertEqual(next(self.client.watch(self.name, first.revision)), second.changes[0])

    def test_since_and_until_take_each_form_of_a_point_in_time(self) -> None:
        def revisions(**options: Any) -> list[int]:
            return [revision.revision for revision in self.client.watch_revisions(self.name, **options)]

        first, second = self.rotate("1"), self.rotate("2")
        self.assertEqual(revisions(since=first, until=first), [first])
        self.assertEqual(revisions(after=first, until="now"), [second])
        minute_ago = datetime.now().astimezone() - timedelta(minutes=1)
        self.assertEqual(revisions(since=minute_ago.isoformat(), until=first), [first])
        self.assertEqual(revisions(since="1m", until=datetime.now() + timedelta(seconds=3)), [first, second])
        self.assertEqual(revisions(since=60, until=timedelta(seconds=59)), [])
        self.assertEqual(len(list(self.client.watch(self.name, initial=True, until="now"))), 2)
        self.assertEqual([kv.text for kv in self.client.list(self.name, as_of=first).kvs], ["1", "1"])
        with self.assertRaisesRegex(ValueError, "mutually exclusive"):
            revisions(since="1m", after=first)

    def test_a_reconnect_keeps_the_end(self) -> None:
        first, second = self.rotate("first"), self.rotate("second")
        self.proxy.cuts = [b'"second"']
        with closing(kvd.Client([PROXY])) as client:
            revisions = client.watch_revisions(self.name, since=first, until="now")
            self.assertEqual(next(revisions).revision, first)
            self.rotate("later")
            self.assertEqual([revision.revision for revision in revisions], [second])
        self.assertEqual(self.proxy.cuts, [])

    def test_progress_is_not_yielded(self) -> None:
        self.assertEqual(list(self.client.watch_revisions(self.name, wait=1.5)), [])

    def test_starts_at_the_call(self) -> None:
        by_prefix, by_key = self.client.watch_revisions(self.name), self.client.watch(key=self.name + "/user")
        written = self.rotate("1")
        self.assertEqual((next(by_prefix).revision, next(by_key)[1].revision), (written, written))

    def test_never_starts_within_a_transaction(self) -> None:
        def write() -> None:
            while not stop.is_set():
                self.client.txn([{"put": {"key": f"{self.name}/{i}", "text": ""}} for i in range(12)])

        stop = threading.Event()
        with ThreadPoolExecutor() as threads:
            threads.submit(write)
            try:
                sizes = {len(next(self.client.watch_revisions(self.name, wait=60)).changes) for _ in range(30)}
            finally:
                stop.set()
        self.assertEqual(sizes, {12})

    def test_later_requests_wait_for_the_start(self) -> None:
        async def write_and_watch(changes: AsyncIterator[Any] | None) -> None:
            changes = changes or client.watch(self.name, wait=30)
            written = await client.with_options(timeout=30).put(self.name, "")
            self.assertEqual((await anext(changes))[1].revision, written)

        client = kvd.AsyncClient([PROXY])
        self.proxy.script = [503, 503]
        asyncio.run(write_and_watch(None))
        self.proxy.script = [503, 503]
        asyncio.run(write_and_watch(client.watch(self.name, wait=30)))  # created outside an event loop

    def test_starts_without_a_later_request(self) -> None:
        async def watch() -> None:
            changes = kvd.AsyncClient([PROXY]).watch(self.name, wait=30)
            await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})
            written = self.client.put(self.name, "")
            self.assertEqual((await anext(changes))[1].revision, written)

        asyncio.run(watch())

    def test_start_that_is_stuck_or_rejected(self) -> None:
        async def watch() -> None:
            client = kvd.AsyncClient([PROXY], timeout=1)
            self.proxy.default = 503
            stuck = client.watch(self.name)
            with self.assert_fails("unavailable"):
                await client.put(self.name, "")
            self.assertEqual(self.proxy.count("PUT"), 0)

            del stuck
            gc.collect()
            client = client.with_options(timeout=30)
            self.proxy.default = "forward"
            rejected = client.watch(start="b", end="a")
            await client.put(self.name, "")
            with self.assert_fails("invalid"):
                await anext(rejected)

        asyncio.run(watch())

    def test_reconnects_tear_nothing(self) -> None:
        self.rotate("0")
        self.proxy.cuts = [b'/user"', b"event: progress"]
        with closing(self.proxied.watch_revisions(self.name, initial=True)) as revisions:
            self.assertEqual(self.summary(next(revisions)), (True, ["0", "0"]))
            self.assertEqual(self.proxy.cuts, [])
            self.proxy.cuts = [b'/user"', b'/password"']
            for value in "123":
                self.rotate(value)
            self.assertEqual([self.summary(next(revisions)) for _ in "123"], [(False, [v, v]) for v in "123"])
            self.assertEqual(self.proxy.cuts, [])

    def test_asyncio(self) -> None:
        async def watch() -> list[tuple[bool, list[str]]]:
            seen = []
            async for revision in kvd.AsyncClient([PROXY]).watch_revisions(self.name, initial=True):
                seen.append(self.summary(revision))
                if len(seen) == 2:
                    break
                self.proxy.cuts.append(b'/user"')
                self.rotate("1")
            return seen

        self.rotate("0")
        self.proxy.cuts = [b'/user"']
        self.assertEqual(asyncio.run(watch()), [(True, ["0", "0"]), (False, ["1", "1"])])
        self.assertEqual(self.proxy.cuts, [])


class TestIncomplete(MockCase):
    """A watch that ends early fails if it owes its caller the initial keys, or the changes up to until."""

    def client(self, *ids: int | None) -> Any:
        """Its node sends a change for each ID, and then nothing more. None is a part of a revision."""
        kv = {"type": "put", "key": "k", "mod_revision": 1, "create_revision": 1, "version": 1, "lease": ""}
        events = [f"event: put\ndata: {json.dumps(kv)}\n" + (f"id: {i}\n\n" if i else "\n") for i in ids]
        responses = [Response("".join(events).encode(), headers={"Watch-Until": "9"})]

        def serve(request: Request) -> Response | None:
            response = responses.pop() if responses and request.path == "watch" else None
            if response and "until" not in request.params:
                response.headers.clear()
            if not response:
                self.stop.set()
            return response

        self.stop = threading.Event()
        return self.connect(MockNode(self, serve))

    def test_time_limit(self) -> None:
        cases: list[kvd.Json] = [{"initial": True}, {"since": 60, "until": "now"}, {"until": "now"}]
        for options in cases:
            for wait in 0, 0.3:
                with self.subTest(options=options, wait=wait):
                    self.assert_fails("unavailable", self.collect, self.client(None).watch(wait=wait, **options))

    def test_cancellation(self) -> None:
        def watch(*ids: int | None, **options: Any) -> list[Any]:
            return self.collect(self.client(*ids).with_options(cancel=self.stop).watch(**options))

        self.assert_fails("canceled", lambda: watch(None, initial=True))
        self.assert_fails("canceled", lambda: watch(8, after=1, until="now"))
        self.assertEqual(len(watch(None, 8, initial=True)), 2)
        self.assertEqual(len(watch(8, 9, after=1, until="now")), 2)
        self.assertEqual(len(watch(8, None, after=1)), 1)


class TestAsyncIncomplete(TestIncomplete):
    new_client = kvd.AsyncClient
