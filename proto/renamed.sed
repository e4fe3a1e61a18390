# Maps the names that releases used in log.proto to the current ones. These names never reach the wire.
# "make proto-breaking" applies this to each release, so that it still detects fields that swap numbers.

/^message Entry /,/^}/s/ base = / base_revision = /
/^message Entry /,/^}/s/ bound = / max_closed_revision = /
/^message Entry /,/^}/s/ keep_since = / compacted_revision = /
/^message CopySlots /,/^}/s/ keep_since = / compacted_revision = /
/^message ForeignSlots /,/^}/s/ keep_since = / compacted_revision = /
/^message Decide /,/^}/s/ failed = / compare_failed = /
/^message Intent /,/^}/s/ failed = / compare_failed = /
/^message Intent /,/^}/s/ counts = / range_counts = /
/^message Unchanged /,/^}/s/ elsewhere = / remote_count = /
/^message CopySlots /,/^}/s/ anew = / replace_records = /
/^message ForeignSlots /,/^}/s/ newest = / newest_revision = /
/^message ForeignSlots /,/^}/s/ purged = / purged_below = /
/^message LeaseOp /,/^}/s/ note = / register_slot = /
/^message LeaseOp /,/^}/s/ stub = / attach = /
/^message LockOp /,/^}/s/ open = / end_delay = /
/^message LockAcquire /,/^}/s/ try = / no_wait = /
s/\([ .]\)LeaseNote /\1LeaseRegisterSlot /
s/\([ .]\)LeaseStub /\1LeaseAttach /
s/\([ .]\)LockOpen /\1LockEndDelay /
