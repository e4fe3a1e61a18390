"""Every argument of every call is honored or rejected."""

import asyncio
import inspect
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from datetime import datetime, timezone
from functools import partial
from typing import Any
from unittest import mock

import kvd
from mock_node import MockCase, MockNode, Request, Response, failure
from support import until

LOCK = {"lock": "l", "token": 1, "lease": "1"}
STOPPED = threading.Event()
STOPPED.set()

# By name, the values of required parameters.
REQUIRED: dict[str, Any] = {
    "key": "k", "value": "v", "queue": "q", "name": "n", "lease": "1", "lock": LOCK, "push_id": "p", "ttl": 600,
    "contains": "c", "revision": 1, "method": "POST", "path": "p", "message": kvd.Message("m", b"", 1), "then": [],
    "keys": ["k", "l"], "ids": ["i"], "jobs": [("q", "n")],
    "fn": lambda tx: tx.put("k", "v"), "handler": lambda job: 1 / 0,
}
# By name, a value of each option that differs from its default.
OPTIONS: dict[str, Any] = {
    "prefix": "p", "start": "s", "end": "t", "key": "k", "limit": 7, "token": "t", "revision": 7, "as_of": 7,
    "since": 7, "until": 7, "up_to_revision": 7,
    "after": 7, "ttl": 70, "ensure_ttl": 70, "lease": "7", "lock": "l", "fences": [LOCK], "delta": 7, "min": 0,
    "max": 0, "compares": [{"key": "k", "version": 0}], "otherwise": [{"get": {"key": "k"}}], "body": "b",
    "wait": 100, "owner": "o", "priority": 7, "delay": 70, "at": datetime(2100, 1, 1, tzinfo=timezone.utc),
    "visibility": 70, "max_attempts": 7, "reason": "r", "state": "dead", "stop": STOPPED, "cancel": STOPPED,
    "backoff": 7, "max_backoff": 0.5, "timeout": 7, "concurrency": 7, "max_in_flight": 7, "ids": ["j"],
    **dict.fromkeys(["all", "dead", "as_prefix"], True),
    **dict.fromkeys(["stale", "reverse", "keys_only", "keep_ttl", "all_keys", "initial", "prev", "shared"], True),
    "running": True,
}
# The arguments without which a call, or one of its options, would be rejected in any case.
BASELINES: dict[str, dict[str, Any]] = {"delete_range": {"start": "a"}}
BASELINES |= dict.fromkeys(["retry_dead_letters", "drop_dead_letters"], {"ids": ["i"]})
# The wait of a stream ends it, and is not sent.
OVERRIDES: dict[tuple[str, str], object] = {(name, "wait"): 0 for name in ("watch", "watch_revisions", "observe")}
OVERRIDES[("work", "timeout")] = 1e-9
# It shows only at a stop, which test_worker covers.
TESTED_ELSEWHERE = [("work", "grace")]

# The only parameters that take None. It must never remove a restriction from a write, or move a read in time.
TAKE_NONE = {
    "ttl", "ensure_ttl", "limit", "token", "after", "owner", "priority", "delay", "at",
    "visibility", "max_attempts", "max_in_flight", "max_backoff", "timeout", "stop", "cancel", "body",
    "grant_lease lock",
    *(f"{read} {bound}" for read in ("list", "count", "watch", "watch_revisions") for bound in ("start", "end")),
}
# The only parameters that take "". For a read, an empty prefix or bound leaves the range open.
TAKE_EMPTY = {"value", "body", "reason", "owner", "token", "prefix", "start", "end"}
# Those that are sent as they are, and that a node rejects if they are empty.
NODE_CHECKS = {"key", "contains"}


class TestOptions(MockCase):
    def serve(self, request: Request) -> Response:
        """Lets calls get as far as their last request."""
        if request.path in ("queues/q/pop", "queues/q/batch/pop") and self.node.paths().count(request.path) == 1:
            message = {"id": "m", "attempts": 1}
            return Response({"messages": [message]} if "count" in request.params else message)
        if request.path in ("queues/q/pop", "queues/q/batch/pop"):
            until(lambda: "queues/q/settle" in self.node.paths())
        if "enqueue" in request.params:
            return Response({**LOCK, "waiting": True}, 202)
        if request.path == "queues/q/settle":
            return Response({})
        if request.path == "queues/q/job" and not request.body:
            return Response({"state": "none"})
        if request.path == "txn" and (reads := request.body.count(b'"job_state"')):
            return Response({"revision": 1, "results": [{"job_state": {"state": "none"}}] * reads})
        if request.path == "keys" and "limit" in request.params:
            return Response({"revision": 1, "kvs": [], "entries": []})
        return failure(400, "invalid")

    def setUp(self) -> None:
        super().setUp()
        self.node = MockNode(self, self.serve)
        self.client = self.connect(self.node)

    def parameters(self, target: type) -> Iterator[tuple[str, dict[str, Any], list[inspect.Parameter]]]:
        """Yields each public method with valid arguments, and its parameters."""
        for method in [name for name in dir(target) if name[0] != "_"]:
            if method == "fenced":  # it sends nothing, and test_fences covers it
                continue
            _, *parameters = inspect.signature(getattr(target, method)).parameters.values()
            parameters = [p for p in parameters if p.kind != p.VAR_KEYWORD]
            arguments = {p.name: REQUIRED[p.name] for p in parameters if p.default is p.empty}
            arguments |= BASELINES.get(method, {})
            if "fn" in arguments:
                arguments["fn"] = self.adapt(arguments["fn"])
            yield method, arguments, parameters

    def observe(self, invoke: Callable[..., Any], arguments: dict[str, Any]) -> object:
        """Returns the requests of a call, without the times that vary, or None if it has rejected its arguments."""
        self.node.requests.clear()
        try:
            with mock.patch("random.uniform", max):  # jitter would make any option look effective
                self.finish(invoke(**arguments))
        except ValueError:
            return None
        except kvd.Error:
            pass

        def stable(r: Request) -> object:
            times = {name: round(int(r.params[name][:-2]), -4) for name in ("wait", "timeout") if name in r.params}
            conditions = {name: value for name, value in r.headers.items() if name.startswith("If-")}
            return r.path, r.params | times, conditions, r.body

        # A worker's pop and settle overlap.
        return [stable(request) for request in sorted(self.node.requests, key=lambda r: r.path.endswith("/settle"))]

    def finish(self, result: Any) -> None:
        async def finish_async() -> None:
            if inspect.iscoroutine(result):
                await result
            elif isinstance(result, AbstractAsyncContextManager):
                await result.__aenter__()
            else:
                await anext(result, None)

        if isinstance(result, (kvd.Client, kvd.AsyncClient)):
            self.finish(result.count())
        elif inspect.isgenerator(result):
            next(result, None)
        elif isinstance(result, AbstractContextManager):
            result.__enter__()
        elif self.new_client is kvd.AsyncClient:
            asyncio.run(finish_async())

    def check_options(self, target: type, invoker: Callable[[str], Callable[..., Any]]) -> None:
        for method, arguments, parameters in self.parameters(target):
            self.check_bad_values(method, invoker(method), arguments, parameters)
            baseline = self.observe(invoker(method), arguments)
            self.assertIsNotNone(baseline, method)

            for option in [p.name for p in parameters if p.default is not p.empty]:
                if (method, option) in TESTED_ELSEWHERE:
                    continue
                with self.subTest(method=method, option=option):
                    self.assertIn(option, OPTIONS, "a new option needs a value in this test")
                    value = OVERRIDES.get((method, option), OPTIONS[option])
                    self.assertNotEqual(self.observe(invoker(method), arguments | {option: value}), baseline)

    def check_bad_values(
        self, method: str, invoke: Callable[..., Any], arguments: dict[str, Any], parameters: list[inspect.Parameter]
    ) -> None:
        """Values that are missing, empty or of the wrong type fail before any request."""
        for parameter in parameters:
            names = {parameter.name, f"{method} {parameter.name}"}
            valid = (OPTIONS | arguments).get(parameter.name)
            values: list[object] = [object(), "false" if isinstance(valid, bool) else False]
            if not isinstance(valid, list):
                values.append([])
            if parameter.name != "keys":  # a dict stands for its keys
                values.append({})
            if isinstance(valid, (str, bool, list)) and parameter.name != "revision":
                values.append(0)
            if not names & TAKE_NONE or (method, parameter.name) in (("hold", "ttl"), ("grant_lease", "ttl")):
                values.append(None)
            if not names & (TAKE_EMPTY | NODE_CHECKS) or method == "delete_range":
                values.append("")

            for value in values:
                with self.subTest(method=method, parameter=parameter.name, value=value):
                    self.node.requests.clear()
                    with self.assertRaises((TypeError, ValueError)):
                        self.finish(invoke(**arguments | {parameter.name: value}))
                    self.assertEqual(self.node.requests, [])

    def adapt(self, fn: Callable[[Any], Any]) -> Any:
        async def adapted(tx: Any) -> Any:
            return fn(tx)

        return fn if self.new_client is kvd.Client else adapted

    def test_options_of_the_client(self) -> None:
        with self.assertLogs("kvd"):  # the worker's handler fails
            self.check_options(self.new_client, lambda method: partial(getattr(self.client, method)))

    def test_options_of_the_constructor(self) -> None:
        def observe(**options: Any) -> object:
            for node in nodes:
                node.requests.clear()
            for _ in range(25):
                self.call(self.new_client([node.url for node in nodes], **options).purge, "q")
            return [{(r.headers.get("Authorization"), r.params["timeout"]) for r in node.requests} for node in nodes]

        nodes = [MockNode(self, lambda _: Response({"purged": 0})) for _ in range(2)]
        options = {"token": "t", "timeout": 7, "randomize": False}
        others = ["endpoints", "tls", "allow_token_in_clear"]  # test_endpoints covers the last one
        self.assertCountEqual(inspect.signature(self.new_client).parameters, [*others, *options])
        self.assertRaisesRegex(ValueError, "https", observe, tls=ssl.create_default_context())
        baseline = observe()
        for name, value in options.items():
            self.assertNotEqual(observe(**{name: value}), baseline, name)
        for name in "token", "randomize", "allow_token_in_clear":
            for bad in None, 0, list[str]():
                self.assertRaisesRegex(TypeError, name, observe, **{name: bad})

    def test_options_of_a_transaction(self) -> None:
        def invoker(method: str) -> Callable[..., Any]:
            return lambda **arguments: self.client.transact(self.adapt(lambda tx: getattr(tx, method)(**arguments)))

        self.check_options(kvd.Transaction if self.new_client is kvd.Client else kvd.AsyncTransaction, invoker)

    def test_deletes_reject_an_empty_prefix_or_bound(self) -> None:
        ranges = [{"prefix": ""}, {"start": ""}, {"end": ""}, {"start": "a", "end": ""}, {"start": "", "end": "b"}]
        for fields in [*ranges, {"prefix": "", "start": "a"}]:
            with self.subTest(fields=fields):
                self.assertRaisesRegex(ValueError, "empty", self.call, lambda: self.client.delete_range(**fields))
                self.assertRaisesRegex(ValueError, "empty", self.call, self.client.txn, [{"delete": fields}])
        self.assertRaises(TypeError, self.call, self.client.txn, [{"delete": {"start": "a", "end": None}}])
        self.assertRaises(ValueError, self.call, self.client.delete_range)
        self.assertEqual(self.node.requests, [])

    def test_guards_in_raw_requests_reject_none(self) -> None:
        for name in "fence", "lease", "lock", "name", "min", "max", "end":
            self.assertRaisesRegex(TypeError, name, self.call, lambda: self.client.request("PUT", "k", **{name: None}))
        for name in "lease", "min", "max":
            self.assertRaisesRegex(TypeError, name, self.call, self.client.txn, [{"put": {"key": "k", name: None}}])
        for name in "mod_revision", "version", "value", "count":
            self.assertRaisesRegex(TypeError, name, self.call, self.client.txn, [], [{"key": "k", name: None}])
        for fence in None, {"lock": "l"}, {"lock": "l", "token": None}, {"lock": None, "token": 1}:
            self.assertRaises(TypeError, self.call, lambda: self.client.put("k", "", fences=[fence]))
            for method in self.client.unlock, self.client.renew, self.client.fenced:
                self.assertRaises(TypeError, self.call, method, fence)
        self.assertEqual(self.node.requests, [])

    def test_unix_time_is_no_age(self) -> None:
        for point in 1.8e9, 1_800_000_000, "1800000000", 1_800_000_000_000:
            self.assertRaisesRegex(ValueError, "Unix time", self.call, lambda: self.client.get("k", as_of=point))

    def test_two_forms_of_a_field_are_rejected(self) -> None:
        for fields in {"text": "b"}, {"value_base64": "Yg=="}, {"key_base64": "Yg=="}:
            put = {"put": {"key": "k", "value": "a", **fields}}
            self.assertRaisesRegex(ValueError, "mutually exclusive", self.call, self.client.txn, [put])


class TestAsyncOptions(TestOptions):
    new_client = kvd.AsyncClient
