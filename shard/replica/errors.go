package replica

import (
	"errors"
)

var (
	// ErrOverloaded means that the shard's queue is full. Nothing was done.
	ErrOverloaded = errors.New("write queue is full")
	// ErrNoSpace means that the disks have no space for new data. Nothing was done.
	ErrNoSpace = errors.New("disk is nearly full")
	// ErrStopping means that the node is closing. Nothing was done.
	ErrStopping = errors.New("node is stopping")
	// ErrPermissionsChanged means that permissions changed while a write was queued, and it has to be authorized again.
	// Nothing was done.
	ErrPermissionsChanged = errors.New("permissions changed while the request waited: try again")
	// ErrEmptyGroup means that a proposal has no commands.
	ErrEmptyGroup = errors.New("group without commands")
	// ErrGroupTooLarge means that the log entry for a proposal would not fit into a peer message. Nothing was done.
	ErrGroupTooLarge = errors.New("write is too large to replicate")
)
