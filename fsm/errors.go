package fsm

import "errors"

var (
	// ErrFormat means that the data is not a log entry: it is too short, or has an unknown format.
	ErrFormat = errors.New("not a log entry of a known format")

	// ErrChecksum means that a log entry was corrupted after it was written.
	ErrChecksum = errors.New("log entry is corrupt: checksum mismatch")

	// ErrNewerVersion means that a log entry has an operation or a field that this version does not know.
	ErrNewerVersion = errors.New("log entry needs a newer version of kvd")

	// ErrMalformed means that a log entry contains something that no correct proposer would write.
	ErrMalformed = errors.New("log entry is malformed")

	// ErrInvalidKey means that the key of a write is empty or too long.
	ErrInvalidKey = errors.New("invalid key")

	// ErrOverlappingWrites means that a transaction writes a key twice.
	ErrOverlappingWrites = errors.New("two writes of a branch write the same key")

	// ErrStopped is the result of entries that arrive after the state machine has stopped. This replica has not applied
	// them, but others may have.
	ErrStopped = errors.New("state machine has stopped")

	// ErrAlreadyApplied is the result of an entry that was already applied before a restart.
	ErrAlreadyApplied = errors.New("log entry was already applied")

	// ErrSlotsOwned means that the shard has not given up the slots, so the data in them can still change.
	ErrSlotsOwned = errors.New("the shard still owns the slots")

	// ErrReplicaBehind means that this replica has not applied the revision yet.
	ErrReplicaBehind = errors.New("replica has not applied the revision yet")

	// ErrForeignSnapshot means that a snapshot was not created by this package's SnapshotStore.
	ErrForeignSnapshot = errors.New("snapshot was not created by the snapshot store")

	// ErrNoSnapshot means that there is no snapshot with the requested id.
	ErrNoSnapshot = errors.New("no such snapshot")

	// ErrOldSnapshot is returned by Restore if the state already includes the snapshot. Without an error, Raft would rewind to
	// the snapshot's index and then need entries that may have been truncated from the log.
	ErrOldSnapshot = errors.New("the state already includes the snapshot")
)
