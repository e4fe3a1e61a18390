"""The results of a transaction's writes."""

from collections.abc import Callable, Coroutine, Generator
from functools import cached_property
from typing import Any, Generic

from ._errors import Error
from ._runtime import _T, _run


class Deferred(Generic[_T]):
    """The result of a write. Return it from the function of transact, and then read its attribute value."""

    def __init__(self) -> None:
        self._value: _T | None = None
        self._is_committed = False

    @property
    def value(self) -> _T:
        if not self._is_committed:
            raise RuntimeError("the transaction has not committed: read this value after transact has returned it")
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


class _CancelResult(Deferred[bool]):
    """Whether a transaction deletes a job. Only a use before the commit reads the job, which costs a request."""

    def __init__(self, predict: Callable[[], Coroutine[Any, Any, bool]]) -> None:
        super().__init__()
        self._predict = predict


class Cancellation(_CancelResult):
    """The result of Transaction.cancel_job. It acts as a bool, also before the commit."""

    @property
    def value(self) -> bool:
        return super().value if self._is_committed else _run(self._predict())

    def __radd__(self, count: int) -> int:
        """Lets sum count the canceled jobs."""
        return count + self.value


class AsyncCancellation(_CancelResult, Coroutine[Any, Any, bool]):
    """The result of AsyncTransaction.cancel_job. To use it before the commit, await it, or run it as a task."""

    @cached_property
    def _read(self) -> Coroutine[Any, Any, bool]:
        return self._predict()

    def __await__(self) -> Generator[Any, None, bool]:
        return self._read.__await__()

    def send(self, value: Any, /) -> Any:
        return self._read.send(value)

    def throw(self, *exception: Any) -> Any:
        return self._read.throw(*exception)

    def close(self) -> None:
        self._read.close()

    def __hash__(self) -> int:
        """asyncio.gather hashes its arguments. That makes the read pending, so the attempt fails without an await."""
        return hash(self.value if self._is_committed else self._read)
