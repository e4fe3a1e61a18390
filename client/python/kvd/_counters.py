"""The increments of a transaction. It may write each key only once, so several increments of a key become one."""

import re
from dataclasses import dataclass, field

from ._arguments import Json, _txn_item, _without_none
from ._deferred import Deferred
from ._errors import Error
from ._results import KeyValue

_INT64_MIN = -(1 << 63)
_INT64_MAX = (1 << 63) - 1


@dataclass
class _Increment:
    key: str
    delta: int
    floor: int | None
    ceiling: int | None
    expiry: Json  # ttl, ensure_ttl or nothing
    sums: list[tuple[Deferred[int], int]] = field(default_factory=list)  # each with what later increments have added
    # The caller's own floor and ceiling, if followed_by has shifted them.
    given: tuple[int | None, int | None] | None = None

    def is_satisfiable(self) -> bool:
        return self.floor is None or self.ceiling is None or self.floor <= self.ceiling

    def followed_by(self, later: "_Increment") -> "_Increment":
        """The bounds of the result hold exactly if those of both increments do."""
        if later.expiry and later.expiry != self.expiry:
            raise ValueError(f"the increments of {self.key!r} have different TTL options: pass one to the first only")

        floor, ceiling = given_floor, given_ceiling = later.floor, later.ceiling
        if self.floor is not None and self.floor + later.delta > (_INT64_MIN if floor is None else floor):
            floor, given_floor = self.floor + later.delta, self._given_bounds()[0]
        if self.ceiling is not None and self.ceiling + later.delta < (_INT64_MAX if ceiling is None else ceiling):
            ceiling, given_ceiling = self.ceiling + later.delta, self._given_bounds()[1]
        sums = [(result, added + later.delta) for result, added in self.sums] + later.sums

        given = given_floor, given_ceiling
        merged = _Increment(self.key, self.delta + later.delta, floor, ceiling, self.expiry, sums, given)
        if not merged.is_satisfiable():
            raise merged.out_of_bounds()
        return merged

    def applied_to(self, kv: KeyValue | None) -> KeyValue:
        """Does what kvd would, for a key whose value the transaction knows."""
        text = kv.value.decode(errors="replace").strip() if kv else "0"
        if not re.fullmatch("[+-]?0*[0-9]{1,19}", text) or not _INT64_MIN <= int(text) <= _INT64_MAX:
            raise Error("not_a_number", f"the value of {self.key!r} is not a 64-bit integer")
        total = int(text) + self.delta
        if not _INT64_MIN <= total <= _INT64_MAX:
            raise Error("not_a_number", f"the sum for {self.key!r} overflows a 64-bit integer")
        if (self.floor is not None and total < self.floor) or (self.ceiling is not None and total > self.ceiling):
            raise self.out_of_bounds()

        self.set_sum(total)
        return KeyValue(self.key, str(total).encode(), 0)

    def set_sum(self, total: int) -> None:
        for result, added in self.sums:
            result._value = total - added

    def op(self) -> Json:
        fields = {"key": self.key, "add": self.delta, "min": self.floor, "max": self.ceiling, **self.expiry}
        return _txn_item({"increment": _without_none(fields)})

    def out_of_bounds(self) -> Error:
        sides = zip(("below its minimum", "above its maximum"), self._given_bounds())
        violation = " or ".join(f"{side} of {bound}" for side, bound in sides if bound is not None)
        return Error("out_of_bounds", f"counter {self.key!r} would be {violation}", key=self.key)

    def _given_bounds(self) -> tuple[int | None, int | None]:
        return self.given or (self.floor, self.ceiling)
