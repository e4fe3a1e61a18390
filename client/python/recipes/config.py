import threading
from collections.abc import Callable

import kvd


def watch_config(client: kvd.Client, stop: threading.Event, apply: Callable[[dict[str, str]], None]) -> None:
    """Calls apply with all settings, at the start and after each revision that changes them."""
    while not stop.is_set():
        try:
            settings: dict[str, str] = {}
            for revision in client.with_options(cancel=stop).watch_revisions("app/config/", initial=True):
                for kind, kv in revision.changes:
                    if kind == "put":
                        settings[kv.key] = kv.text
                    else:
                        del settings[kv.key]
                apply(dict(settings))
        except kvd.Error as error:
            if error.reason not in ("compacted", "unavailable", "canceled"):
                raise
            stop.wait(1)
