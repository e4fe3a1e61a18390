"""The results of a transaction's writes."""

from typing import Generic

from ._errors import Error
from ._runtime import _T


class Deferred(Generic[_T]):
    """The result of a write. Return it from the function of transact, and then read its attribute value."""

    def __init__(self) -> None:
        self._value: _T | None = None
        self._is_committed = False

    @property
    def value(self) -> _T:
        if not self._is_committed:
            raise RuntimeError(
                "the transaction has not committed: read this value after transact has returned it, "
                "or read the counter with tx.get and the job with tx.job_states"
            )
        if self._value is None:
            raise Error("answer_lost", "the transaction has committed, but this result is no longer available")
        return self._value

    # Python's defaults would use the object instead, so that "tx.increment(...) == 0" would never hold. All other
    # operators raise a TypeError.

    def __bool__(self) -> bool:
        return bool(self.value)

    def __eq__(self, other: object) -> bool:
        return self.value == other

    def __hash__(self) -> int:
        return hash(self.value)

    def __str__(self) -> str:
        return str(self.value)

    def __format__(self, specification: str) -> str:
        return format(self.value, specification)

    def __repr__(self) -> str:
        return f"Deferred({self._value!r})" if self._is_committed else "Deferred(<not committed>)"
