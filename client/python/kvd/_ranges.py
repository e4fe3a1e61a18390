"""Key ranges of transactions. Keys are compared as bytes, as kvd orders them."""

import sys
from dataclasses import dataclass, replace

from ._arguments import _key_bytes, _key_text


@dataclass(frozen=True)
class _KeyRange:
    start: bytes
    end: bytes  # exclusive; empty if there is no upper bound

    @staticmethod
    def of(prefix: str, start: str | None, end: str | None) -> "_KeyRange":
        """Returns the keys that have the prefix and lie within the bounds."""
        first = _key_bytes("prefix", prefix)
        stem = first.rstrip(b"\xff")
        ends = [stem and stem[:-1] + bytes([stem[-1] + 1]), b"" if end is None else _key_bytes("end", end)]
        if start is not None:
            first = max(first, _key_bytes("start", start))
        return _KeyRange(first, min(filter(None, ends), default=b""))

    def __contains__(self, key: str) -> bool:
        data = _key_bytes("key", key)
        return self.start <= data and (not self.end or data < self.end)

    def is_empty(self) -> bool:
        return bool(self.end) and self.end <= self.start

    def up_to(self, key: str, reverse: bool) -> "_KeyRange":
        """Returns the part that a scan has read when it stops at a key."""
        data = _key_bytes("key", key)
        return replace(self, start=data) if reverse else replace(self, end=data + b"\0")

    def widened_to_text(self) -> "_KeyRange":
        """Returns a range around this one whose bounds are UTF-8, as JSON requires."""
        end = _valid_prefix(self.end)
        if end.encode() != self.end:
            end = end.rstrip(chr(sys.maxunicode))
            end = end and end[:-1] + ("\ue000" if end[-1] == "\ud7ff" else chr(ord(end[-1]) + 1))  # skips surrogates
        return _KeyRange(_valid_prefix(self.start).encode(), end.encode())

    def bounds(self) -> tuple[str, str]:
        return _key_text(self.start), _key_text(self.end)


def _valid_prefix(data: bytes) -> str:
    try:
        return data.decode()
    except UnicodeDecodeError as error:
        return data[:error.start].decode()
