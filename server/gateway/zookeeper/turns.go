package zookeeper

import (
	"context"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
)

// If clients of several nodes write to the same znodes, as in a lock or a queue, only one of the concurrent batches succeeds, and
// the node with the slowest network could lose every time. So after a conflict, nodes take turns: each waits for a latch in the
// memory of the shard's leader before it prepares a batch, and the commit passes the latch on. Turns only avoid conflicts.
// Correctness depends on the compares alone.

const (
	// turnKey is latched for each turn, and never written.
	turnKey = sessionKind + "turn"
	// contentionPeriod is how long a node takes turns after a conflict.
	contentionPeriod = 500 * time.Millisecond
)

// awaitTurn waits until this node may prepare a batch. It returns "" if the node needs no latch or cannot get one.
//
// lastRead is the read set of a failed attempt. Its keys are latched too, which blocks nodes that have won all their
// conflicts and are therefore not taking turns yet.
func (t *tree) awaitTurn(lastRead map[string]uint64) client.LatchHandle {
	if time.Since(t.lastConflict) > contentionPeriod {
		return ""
	}

	keys := []string{t.server.prefix + turnKey}
	for key := range lastRead {
		if strings.HasPrefix(key, nodeKind) {
			keys = append(keys, t.server.prefix+key)
		}
	}

	ctx, cancel := context.WithTimeout(t.ctx, callTimeout)
	defer cancel()
	turn, revision, err := t.client.Internal().LatchKeys(ctx, t.lastCommitTime, keys...)
	if err != nil {
		return ""
	}
	if t.catchUp(ctx, revision) != nil {
		t.endTurn(turn)
		return ""
	}
	return turn
}

// endTurn ends a turn without a commit. If that fails, the latch expires.
func (t *tree) endTurn(turn client.LatchHandle) { _ = t.client.Internal().ReleaseLatch(t.ctx, turn) }
