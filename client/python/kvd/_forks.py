"""A forked child inherits the client's state, but the locks, jobs and idempotency keys remain its parent's."""

import os
import sys
from contextlib import suppress
from typing import NoReturn

_fork_depth = 0


def _count_fork() -> None:
    global _fork_depth
    _fork_depth += 1


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_count_fork)


def _process() -> tuple[int, int]:
    """A descendant can have the same process ID, and a fork in C code may skip Python's handlers."""
    return os.getpid(), _fork_depth


def _exit_child(error: BaseException) -> NoReturn:
    """Exits as the interpreter would, in a child whose exception cannot reach the main program.

    The end of a thread would report status 0, and an event loop would go on to use the parent's sockets.
    """
    status = 1
    try:
        if not isinstance(error, SystemExit):
            sys.excepthook(type(error), error, error.__traceback__)
        elif error.code is None or isinstance(error.code, int):
            status = (error.code or 0) & 0xFF
        else:
            print(error.code, file=sys.stderr)
        for stream in sys.stdout, sys.stderr:
            with suppress(Exception):
                stream.flush()
    finally:
        os._exit(status)
