package nodelog

import "errors"

var (
	// ErrCorrupt means that a segment is corrupt. The error names the file and offset.
	ErrCorrupt = errors.New("node log is corrupt")

	// ErrFailed is returned by all writes after one has failed.
	ErrFailed = errors.New("node log has failed")

	// ErrClosed is returned after Close.
	ErrClosed = errors.New("node log is closed")

	// ErrOutOfOrder means that entries do not continue the shard's log.
	ErrOutOfOrder = errors.New("append is not contiguous with the log")

	// ErrKeyNotFound means that the stable state has no such key. Raft recognises it by
	// its text.
	ErrKeyNotFound = errors.New("not found")
)
