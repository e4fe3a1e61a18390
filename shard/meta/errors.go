package meta

import "errors"

var (
	// ErrRejected is returned if the cluster cannot carry out an operator's request now. Nothing was changed.
	ErrRejected = errors.New("refused")
	// ErrForeignDir is returned if a data directory belongs to another node or cluster.
	ErrForeignDir = errors.New("wrong data directory")
	// ErrForeignPeer is returned if a peer is not the node that it claims to be, or belongs to another cluster.
	ErrForeignPeer = errors.New("unrecognized peer")
	// ErrConfig is returned if the configuration contradicts itself or the cluster.
	ErrConfig = errors.New("invalid configuration")
	// ErrTooOld is returned if the cluster uses a feature level that this binary does not support.
	ErrTooOld = errors.New("binary is too old")
)

// Reject returns an error that matches ErrRejected, and whose text is only the reason.
func Reject(reason string) error { return rejection(reason) }

type rejection string

func (r rejection) Error() string { return string(r) }

// Is makes a rejection match ErrRejected.
func (rejection) Is(target error) bool { return target == ErrRejected }
