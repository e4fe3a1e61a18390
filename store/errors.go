package store

import (
	"errors"
	"fmt"
)

var (
	// ErrClosed is returned by every method after Close.
	ErrClosed = errors.New("store is closed")
	// ErrFailed wraps the first disk error or corrupt record. All later calls return it, too. The replica must then be
	// stopped.
	ErrFailed = errors.New("store has failed")
	// ErrInUse is returned by Open if the file is already open, in this process or another one.
	ErrInUse = errors.New("data file is in use by another process")
	// ErrNotDataFile is returned by Open for a file that was not written by kvd.
	ErrNotDataFile = errors.New("not a kvd data file")
	// ErrNewerFormat is returned by Open for a file whose format is newer than NewestFormat.
	ErrNewerFormat = errors.New("data file has a newer format than this version can read")
	// ErrOlderFormat is returned by Open for a file that was written before the first release.
	ErrOlderFormat = errors.New("data file has an older format than this version can read")
	// ErrCorrupt wraps all errors for a corrupt file: wrong checksums, missing pages, or invalid content.
	ErrCorrupt = errors.New("data file is corrupt")
	// ErrCompacted matches every *CompactedError with errors.Is.
	ErrCompacted = errors.New("revision is compacted")
	// ErrOutOfOrder means that the state machine wrote with an index or a revision that is not higher than the last one. The
	// store fails.
	ErrOutOfOrder = errors.New("write out of order")
	// ErrKeyLength means that a key is empty or longer than MaxKeyBytes.
	ErrKeyLength = errors.New("key is empty or too large")
	// ErrAborted is returned by the methods of an Install after it was aborted or installed.
	ErrAborted = errors.New("snapshot was aborted or already installed")

	// errInconsistent is an ErrCorrupt that a software fault can cause, too: a panic, or records that pass their checksums but
	// make no sense. It would then be the same on all replicas. See isDiskDamage.
	errInconsistent = fmt.Errorf("%w or inconsistent", ErrCorrupt)

	// errFileReplaced means that the file was replaced. The caller tries again with the new file.
	errFileReplaced = errors.New("data file has been replaced")
)

// CompactedError is returned for a read below the oldest readable revision.
type CompactedError struct {
	OldestRevision uint64 // the oldest revision that can be read
}

func (e *CompactedError) Error() string {
	return fmt.Sprintf("%v: the oldest readable revision is %d", ErrCompacted, e.OldestRevision)
}

// Is makes errors.Is(err, ErrCompacted) true.
func (e *CompactedError) Is(target error) bool { return target == ErrCompacted }
