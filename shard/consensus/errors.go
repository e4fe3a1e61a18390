package consensus

import (
	"errors"
	"fmt"
	"math"
)

var (
	// ErrOutcomeUnknown means that a write may have been executed, or may still be executed.
	ErrOutcomeUnknown = errors.New("outcome of the write is unknown")
	// ErrNotAppended means that Raft did not accept an entry. Nothing was appended.
	ErrNotAppended = errors.New("raft did not accept the entry")
	// ErrTransferring is an ErrNotAppended during a leadership transfer: the next entry would be rejected, too.
	ErrTransferring = fmt.Errorf("%w: leadership is being transferred", ErrNotAppended)
	// ErrMembersChanged is an ErrNotAppended because the group's members have changed since the caller read them.
	ErrMembersChanged = fmt.Errorf("%w: the membership has changed", ErrNotAppended)
	// ErrNoQuorum means that too few voters responded in time. The operation had no effect.
	ErrNoQuorum = errors.New("no quorum")
	// ErrStuck means that a goroutine was left running because it waits for a disk that hangs.
	ErrStuck = errors.New("disk is stalled")
	// errNotFollowing means that no voter on a node has received anything from this leader since the node was last
	// down.
	errNotFollowing = errors.New("the node has not received any entries yet")
	// errNoFollower is errNotFollowing for all other voters.
	errNoFollower = errors.New("no other voter follows this leader")
	// errBacklog means that the target of a transfer would not serve for some time.
	errBacklog = errors.New("the successor has not applied the log yet")
	// errSilentSuccessor means that the target of a transfer has not responded in time.
	errSilentSuccessor = errors.New("the node does not respond")
	// errTransferPause means that the last transfer failed less than transferPause ago.
	errTransferPause = errors.New("backing off after a failed transfer")
)

// UnknownCommit is sent in heartbeats by a leader that does not know the commit index. Followers cannot derive their
// staleness from such heartbeats.
const UnknownCommit = math.MaxUint64

// NotLeaderError means that this replica does not lead its shard. Nothing was done.
type NotLeaderError struct {
	Shard  uint32
	Leader string // node id, or empty if unknown
}

func (e *NotLeaderError) Error() string {
	if e.Leader == "" {
		return fmt.Sprintf("shard %d: not the leader; the leader is unknown", e.Shard)
	}
	return fmt.Sprintf("shard %d: not the leader; the leader is %s", e.Shard, e.Leader)
}
