package watch

import (
	"errors"
	"fmt"
)

// Errors that [Stream.CreateWatch] returns when it rejects a watch.
var (
	// ErrDuplicateWatchID means that the stream already has a watch with this ID on the shard.
	ErrDuplicateWatchID = errors.New("a watch with this ID already exists")
	// ErrTooManyWatches means that the stream has reached its limit.
	ErrTooManyWatches = fmt.Errorf("the stream has reached the limit of %d watches: cancel some", maxStreamWatches)
	// ErrClientNotReading means that too many watches were created or cancelled since the client last read a message.
	ErrClientNotReading = fmt.Errorf("the client has created or canceled %d watches without reading the responses",
		2*maxStreamWatches)
)

// ErrRolledBack ends the watches of a shard that lacks a change which their client has seen.
var ErrRolledBack = errors.New("the cluster was rolled back to an earlier state")
