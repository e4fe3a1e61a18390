"""The Python client for kvd. Client blocks and needs no packages, and AsyncClient uses asyncio and aiohttp."""

from ._arguments import Duration, Json, Value
from ._claims import AsyncHeldLock, HeldLock, Job
from ._client import AsyncClient, Client
from ._deferred import Deferred
from ._errors import Error
from ._outcomes import GiveUp, Snooze
from ._results import CancelResult, Contender, Depth, JobInfo, JobState, KeyValue, Lease, Listing, Lock, Message
from ._results import Messages, NextJob, Page, Queues, QueueStatus, RetryResult, Revision, TxnResult
from ._scopes import unfenced
from ._transaction import AsyncTransaction, Transaction

__all__ = [
    "AsyncClient", "AsyncHeldLock", "AsyncTransaction", "CancelResult", "Client", "Contender", "Deferred", "Depth",
    "Duration", "Error", "GiveUp", "HeldLock", "Job", "JobInfo", "JobState", "Json", "KeyValue", "Lease", "Listing",
    "Lock", "Message", "Messages", "NextJob", "Page", "QueueStatus", "Queues", "REQUEST_TIMEOUT", "RETRY_TIMEOUT",
    "RetryResult", "Revision", "Snooze", "Transaction", "TxnResult", "Value", "unfenced",
]

REQUEST_TIMEOUT: float = 5  # seconds without a response until a small request is retried, in addition to any wait
RETRY_TIMEOUT: float = 45  # seconds; the default timeout of a call. kvd honors an idempotency key for at least a minute
