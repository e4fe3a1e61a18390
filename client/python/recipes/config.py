import threading
from collections.abc import Callable

import kvd


def watch_config(client: kvd.Client, stop: threading.Event, apply: Callable[[dict[str, str]], None]) -> None:
    """Calls apply with all settings, at the start and after each changed key."""
    while not stop.is_set():
        try:
            listing = client.list("app/config/")
            settings = {kv.key: kv.text for kv in listing.kvs}
            apply(dict(settings))
            for kind, kv in client.with_options(cancel=stop).watch("app/config/", listing.revision):
                if kind == "put":
                    settings[kv.key] = kv.text
                else:
                    del settings[kv.key]
                apply(dict(settings))
        except kvd.Error as error:
            if error.reason not in ("compacted", "unavailable"):
                raise
            stop.wait(1)
