package raftlog

import (
	"errors"
	"fmt"
)

var (
	// ErrInUse is returned by Open when another process, or another Log of this
	// one, has the file open.
	ErrInUse = errors.New("log is in use")

	// ErrCorrupt is returned by Open when the file is not a whole log.
	ErrCorrupt = errors.New("log is corrupt")

	// ErrLost is returned by ResetIfBehind when the log lacks entries or a term that it must have
	// had, because the store has applied them. Going on could lose acknowledged writes.
	ErrLost = errors.New("log has lost data")

	// ErrReplaced means that a leader has other entries than those committed here.
	ErrReplaced = errors.New("acknowledged writes would be lost")

	// ErrTrimmed means that a leader sends entries that were cut from the log here, and does not know them to be committed.
	ErrTrimmed = errors.New("the log no longer has these entries, and the leader does not know that they are committed")

	// ErrFailed is returned by everything after a write has failed.
	ErrFailed = errors.New("log has failed")

	// ErrClosed is returned after Close.
	ErrClosed = errors.New("log is closed")

	// ErrOutOfOrder means that the log has failed because an append does not continue it.
	ErrOutOfOrder = errors.New("append is not contiguous with the log")

	// ErrTermLowered means that the log has failed because Raft tried to store a lower term than
	// the current one. The node could vote in that term a second time, for another candidate.
	ErrTermLowered = errors.New("term would decrease")

	// errPlaceholder rejects an attempt to store a placeholder; see Log.GetLog.
	errPlaceholder = errors.New("record at the snapshot's index is a placeholder")
)

// KindError means that a data directory has logs of another kind.
type KindError struct {
	Dir        string
	Have, Want Kind
}

func (e *KindError) Error() string {
	return fmt.Sprintf("data directory %s holds logs of kind %q, not %q: omit --log-store, or convert them with kvd migrate-log", e.Dir, e.Have, e.Want)
}
