"""A scripted stand-in for a node, and a way to run one test with both clients."""

import asyncio
import inspect
import json
import threading
import unittest
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from unittest import mock
from urllib.parse import parse_qsl, urlsplit

import kvd

KEYS = "idempotency-keys"


@dataclass
class Request:
    path: str
    params: dict[str, str]
    headers: dict[str, str]
    body: bytes
    fences: list[str]


@dataclass
class Response:
    body: kvd.Json | bytes
    status: int = 200
    headers: dict[str, str] = field(default_factory=dict)
    is_truncated: bool = False
    parts: Iterable[bytes] | None = None  # replace the body, and are sent as they are produced


def failure(status: int, reason: str, **fields: object) -> Response:
    return Response({"error": {"reason": reason, "message": reason, **fields}}, status)


class MockNode:
    """It passes all requests except probes to serve. If that returns None, it closes the connection.

    With hides_keys, it issues idempotency keys itself, and does not record those requests.
    """

    def __init__(
        self, test: unittest.TestCase, serve: Callable[[Request], Response | None], hides_keys: bool = True
    ) -> None:
        self.requests: list[Request] = []
        self.readiness = Response({})
        self.cluster = ""
        self.liveness: Response | None = Response({})
        node, requests = self, self.requests

        class Handler(BaseHTTPRequestHandler):
            def respond(self) -> None:
                sent = self.rfile.read(int(self.headers.get("Content-Length", 0)))
                url = urlsplit(self.path)
                params = dict(parse_qsl(url.query, keep_blank_values=True))
                fences = [value for name, value in parse_qsl(url.query) if name == "fence"]
                request = Request(url.path.removeprefix("/v1/"), params, dict(self.headers), sent, fences)
                response: Response | None = node.readiness
                if request.path == KEYS and hides_keys:
                    response = Response({"key": "issued"})
                elif url.path == "/livez":
                    response = node.liveness
                elif url.path != "/readyz":
                    requests.append(request)
                    response = serve(request)
                if response is None:
                    return

                body = response.body if isinstance(response.body, bytes) else json.dumps(response.body).encode()
                body = b"" if response.status == 204 else body
                with suppress(OSError):
                    self.send_response_only(response.status)
                    length = {} if response.parts else {"Content-Length": str(len(body))}
                    for name, value in (response.headers | length).items():
                        self.send_header(name, value)
                    self.end_headers()
                    for part in response.parts or [body[:-1] if response.is_truncated else body]:
                        self.wfile.write(part)

            do_GET = do_PUT = do_POST = do_PATCH = do_DELETE = respond

        class Server(ThreadingHTTPServer):
            request_queue_size = 256

        server = Server(("127.0.0.1", 0), Handler)
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        test.addCleanup(server.server_close)
        test.addCleanup(server.shutdown)
        self.url = f"http://127.0.0.1:{server.server_port}"

    def join(self, cluster: str) -> None:
        self.cluster = cluster
        self.liveness = Response({}, headers={"Kvd-Cluster": cluster})

    def paths(self) -> list[str]:
        return [request.path for request in self.requests]


class MockCase(unittest.TestCase):
    """A subclass that sets new_client to AsyncClient repeats the tests with asyncio."""

    new_client: Any = kvd.Client

    def setUp(self) -> None:
        # On a busy host, a timeout would add a request.
        patch = mock.patch.object(kvd, "REQUEST_TIMEOUT", kvd.RETRY_TIMEOUT)
        patch.start()
        self.addCleanup(patch.stop)

    def connect(self, *nodes: MockNode, **options: Any) -> Any:
        return self.new_client([node.url for node in nodes], randomize=False, **options)

    def call(self, method: Callable[..., Any], *args: Any) -> Any:
        result = method(*args)
        return asyncio.run(result) if inspect.iscoroutine(result) else result

    def collect(self, items: Any) -> list[Any]:
        async def collect_async() -> list[Any]:
            return [item async for item in items]

        return asyncio.run(collect_async()) if inspect.isasyncgen(items) else list(items)

    def assert_fails(self, reason: str, method: Callable[..., Any], *args: Any) -> None:
        with self.assertRaises(kvd.Error) as raised:
            self.call(method, *args)
        self.assertEqual(raised.exception.reason, reason, raised.exception)
