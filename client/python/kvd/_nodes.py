"""The nodes of a cluster, and the reports about not reaching them."""

import logging
import random
import re
import ssl
from collections.abc import Iterator, Sequence
from typing import Any
from urllib.parse import urlsplit

from ._arguments import _flag
from ._errors import Error
from ._idempotency import _KeyStack
from ._membership import _Membership

_log = logging.getLogger("kvd")


class _Nodes:
    """The endpoints, the credentials and idempotency keys for them, and the one that is in use."""

    def __init__(
        self, endpoints: Sequence[str], token: str, tls: ssl.SSLContext | None, randomize: bool,
        allow_token_in_clear: bool,
    ) -> None:
        if isinstance(endpoints, Iterator):  # the runtime reads them too
            raise TypeError(f"endpoints must be a list, not {type(endpoints).__name__}")
        urls = [urlsplit(endpoint) for endpoint in endpoints]
        if not urls or any(url.scheme not in ("http", "https") or not url.hostname or url.port == 0 for url in urls):
            raise ValueError("endpoints must be URLs in a list, such as ['http://127.0.0.1:7402']")
        if tls is not None and not isinstance(tls, ssl.SSLContext):
            raise TypeError("tls must be an SSLContext, such as ssl.create_default_context(cafile='ca.crt')")
        for url in urls:
            # The client adds /v1/ itself, so that path leads where the caller expects.
            if url.path.rstrip("/") not in ("", "/v1") or url.query or url.fragment:
                raise ValueError(f"the endpoint at {url.hostname} has a path or query: pass only scheme, host and port")
            if tls is not None and url.scheme == "http":
                raise ValueError(f"tls is set, but the endpoint at {url.hostname} is not encrypted: use https://")
        if not isinstance(token, str):
            raise TypeError(f"token must be a str, not {type(token).__name__}: omit it to send none")
        token = token.strip()
        if not re.fullmatch("[ -~]*", token):
            raise ValueError("the token must be one line of ASCII text")
        _flag("allow_token_in_clear", allow_token_in_clear)

        self.addresses = [url.netloc for url in urls]
        self.headers = {"Accept": "application/json", "Prefer": "value-once"}
        self.headers |= {"Authorization": f"Bearer {token}"} if token else {}
        self.current = random.SystemRandom().randrange(len(urls)) if _flag("randomize", randomize) else 0
        self.requires_loopback = [
            url.scheme == "http" and bool(token or url.password) and not allow_token_in_clear for url in urls
        ]
        self.membership = _Membership(self.addresses)
        self.any_responded = False
        self.keys = _KeyStack()
        self.starting_watches: set[Any] = set()  # weak references to _WatchStart.settle

    def fail_over(self, failed: int) -> int:
        """Returns the next node. Each request keeps its own position, so other threads cannot make it skip one."""
        node = (failed + 1) % len(self.addresses)
        if self.current == failed:
            self.current = node
        return node


class _OutageLog:
    """Reports the failures that one wait hides from its caller. It logs each cause once per outage."""

    def __init__(self, subject: str, nodes: _Nodes) -> None:
        self._subject = subject
        self._node_count = len(nodes.addresses)
        self._failures: dict[int, Error] = {}  # the latest of each node
        self._reported: set[str] = set()
        self._was_unready = False

    def attempt_failed(self, node: int, error: Error) -> None:
        # One broken connection is no outage, even with a single node. Every node must have failed before this attempt.
        is_outage = len(self._failures) == self._node_count
        self._failures[node] = error
        if is_outage:
            self.report("no node is available", *self._failures.values())

    def none_ready(self, error: Error) -> None:
        """A node without a quorum keeps a wait open, so no attempt fails. A single probe may have met an election."""
        if self._was_unready:
            self.report("no node is ready", error)
        self._was_unready = True

    def report(self, problem: str, *errors: Error) -> None:
        # Ports, IDs and durations vary between the errors of one cause.
        causes = {re.sub(r"\w*\d\w*", "", str(error)) for error in errors}
        if not causes <= self._reported:
            self._reported |= causes
            _log.warning("%s: %s; retrying: %s", self._subject, problem, "; ".join(map(str, errors)))

    def node_reached(self) -> None:
        if self._reported:
            _log.info("%s: a node is available again", self._subject)
        self._failures.clear()
        self._reported.clear()
        self._was_unready = False
