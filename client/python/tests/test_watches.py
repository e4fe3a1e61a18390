"""A watch yields whole revisions, also across reconnects."""

import asyncio
from contextlib import closing

import kvd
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

    def test_progress_is_not_yielded(self) -> None:
        self.assertEqual(list(self.client.watch_revisions(self.name, wait=1.5)), [])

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
