"""Increments keep within their bounds, and a transaction behaves as if it made them one by one."""

import os
import pickle
import random
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import kvd
from support import Case

Step = tuple[str, int, int | None, int | None]  # a method, its number, and the bounds of an increment


def model(value: int | None, steps: list[Step]) -> tuple[int | None, list[int | None] | None]:
    """Returns the final value, and the results of the reads and increments unless a bound is crossed."""
    initial = value
    seen: list[int | None] = []
    for method, number, floor, ceiling in steps:
        if method in ("put", "delete"):
            value = number if method == "put" else None
            continue
        if method == "increment":
            value = (value or 0) + number
            if (floor is not None and value < floor) or (ceiling is not None and value > ceiling):
                return initial, None
        seen.append(value)
    return value, seen


def bounds(floor: int | None, ceiling: int | None) -> dict[str, Any]:
    return {name: bound for name, bound in (("min", floor), ("max", ceiling)) if bound is not None}


class TestCounters(Case):
    def test_bounds(self) -> None:
        for key in self.name, self.name + "\udcff":
            self.assertEqual(self.client.increment(key, 2, min=2, max=2), 2)
            for delta in -3, 1:
                with self.assertRaises(kvd.Error) as raised:
                    self.client.increment(key, delta, min=0, max=2)
                error = pickle.loads(pickle.dumps(raised.exception))
                self.assertEqual((error.reason, error.key), ("out_of_bounds", key))
            self.assertEqual(self.value(key), b"2")

    def test_error_has_the_callers_bounds(self) -> None:
        def run(tx: kvd.Transaction) -> None:
            for delta, floor, ceiling in steps:
                tx.increment(self.name, delta, **bounds(floor, ceiling))
            if reads:
                tx.get(self.name)

        self.client.put(self.name, "8")
        cases: dict[str, list[tuple[int, int | None, int | None]]] = {
            "below its minimum of 0": [(-9, 0, None), (2, None, None), (20, None, None)],
            "below its minimum of 7": [(-1, 0, None), (-1, 7, None)],
            "above its maximum of 9": [(2, None, 9), (-5, None, 100)],
            "below its minimum of 0 or above its maximum of 50": [(-9, 0, None), (2, None, 50)],
        }
        for violation, steps in cases.items():
            for reads in False, True:
                with self.assertRaisesRegex(kvd.Error, f"^out_of_bounds: .* would be {violation}$") as raised:
                    self.client.transact(run)
                self.assertEqual((raised.exception.key, raised.exception.status), (self.name, None if reads else 409))

    def test_stock_sells_exactly_once_without_conflicts(self) -> None:
        def buy(order: int) -> int:
            def place(tx: kvd.Transaction) -> kvd.Deferred[int]:
                attempts.append(order)
                tx.push(self.name, "")
                tx.put(f"{self.name}/{order}", "")
                return tx.increment(self.name, -1, min=0)

            try:
                return self.client.transact(place).value
            except kvd.Error as error:
                self.assertEqual((error.reason, error.key), ("out_of_bounds", self.name))
                return -1

        attempts: list[int] = []
        self.client.put(self.name, "100")
        with ThreadPoolExecutor(50) as threads:
            self.assertEqual(sorted(threads.map(buy, range(120))), [-1] * 20 + list(range(100)))
        self.assertEqual(len(attempts), 120)
        self.assertEqual((self.client.count(self.name + "/"), self.client.depth(self.name).waiting), (100, 100))

    def test_sums_survive_a_lost_response(self) -> None:
        self.proxy.script = ["drop response"]
        sums = self.proxied.transact(lambda tx: [tx.increment(f"{self.name}{i}", i << 60) for i in range(6)])
        self.assertEqual([total.value for total in sums], [i << 60 for i in range(6)])

    def test_random_steps(self) -> None:
        def run(tx: kvd.Transaction) -> list[Any]:
            seen: list[Any] = []
            for method, number, floor, ceiling in steps:
                if method == "put":
                    tx.put(self.name, f"{number}\n")
                elif method == "delete":
                    tx.delete(self.name)
                elif method == "increment":
                    seen.append(tx.increment(self.name, number, **bounds(floor, ceiling)))
                else:
                    seen.append(tx.get(self.name) if method == "get" else next(iter(tx.list(self.name)), None))
            return seen

        seed = int(os.environ.get("SEED", 1))
        choose = random.Random(seed).choice
        methods = ["increment"] * 5 + ["put", "delete", "get", "list"]
        value = None
        for _ in range(80):
            steps = [(choose(methods), choose(range(-3, 4)), choose([None, -2]), choose([None, 2])) for _ in range(3)]
            with self.subTest(seed=seed, value=value, steps=steps):
                value, want = model(value, steps)
                if want is None:
                    with self.assert_fails("out_of_bounds"):
                        self.client.transact(run)
                else:
                    self.assertEqual([r if r is None else int(r.value) for r in self.client.transact(run)], want)
                stored = self.value(self.name)
                self.assertEqual(stored and int(stored), value)

    def test_caught_rejection_writes_nothing(self) -> None:
        def run(tx: kvd.Transaction) -> None:
            tx.put(self.name + "/order", "")
            prepare(tx)
            with self.assert_fails(reason):
                tx.increment(self.name, -1, min=0)

        cases: list[tuple[str, Any]] = [
            ("out_of_bounds", lambda tx: tx.put(self.name, "0")),
            ("out_of_bounds", lambda tx: tx.increment(self.name, 0, max=0)),
            ("not_a_number", lambda tx: tx.put(self.name, "text")),
        ]
        for reason, prepare in cases:
            with self.assert_fails(reason):
                self.client.transact(run)
        self.assertEqual(self.client.count(self.name), 0)

    def test_ttls(self) -> None:
        def run(tx: kvd.Transaction) -> None:
            tx.delete(self.name + "b")
            tx.put(self.name + "c", "1")
            tx.put(self.name + "d", "1")
            tx.put(self.name + "e", "1", ttl=900)
            for key in "abc":
                tx.increment(self.name + key, ttl="10m")
            for key in "def":
                tx.increment(self.name + key, ensure_ttl=600)

        self.client.put(self.name + "f", "1")
        self.client.transact(run)
        self.assertEqual([kv.ttl for kv in self.client.list(self.name).kvs], [600, 600, None, 600, 900, 600])

    def test_mistakes_write_nothing(self) -> None:
        key = self.name
        mistakes: dict[str, Any] = {
            "has not committed": lambda tx: tx.increment(key).value,
            "must be an integer": lambda tx: tx.increment(key, min=0.5),
            "at most max": lambda tx: tx.increment(key, min=1, max=0),
            "mutually exclusive": lambda tx: tx.increment(key, ttl=9, ensure_ttl=9),
            "different TTL": lambda tx: (tx.increment(key), tx.increment(key, ttl=9)),
            "keep_ttl": lambda tx: (tx.increment(key, ttl=9), tx.put(key, "", keep_ttl=True)),
            "not a 64-bit": lambda tx: (tx.put(key, "1_0"), tx.increment(key)),
            "overflows": lambda tx: (tx.put(key, str(2**63 - 1)), tx.increment(key)),
        }
        for message, mistake in mistakes.items():
            with self.subTest(message), self.assertRaisesRegex(Exception, message):
                self.client.transact(mistake)
        self.assertIsNone(self.value(key))
