package transport

import (
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvd-io/kvd/test/harness/memnet"
)

// testPermissions has the revision of its node's permissions, and the highest one that another node has sent.
type testPermissions struct{ revision, heardRevision atomic.Uint64 }

func (r *testPermissions) Revision() uint64 { return r.revision.Load() }
func (r *testPermissions) ObserveRevision(_ string, revision uint64) {
	r.heardRevision.Store(max(r.heardRevision.Load(), revision))
}

// permissionsChecker waits for the result of a heartbeat, like a linearizable read. It then checks that its node has already
// received the revision of the other node's permissions.
type permissionsChecker struct {
	nodePermissions *testPermissions
	result          chan error
}

func (s permissionsChecker) heartbeatDone(_ string, r heartbeatResult) {
	if heard := s.nodePermissions.heardRevision.Load(); r.err == nil && heard != 7 {
		r.err = fmt.Errorf("a proof of leadership came before its node has heard of revision 7, but of %d", heard)
	}
	s.result <- r.err
}

// TestPermissionsBeforeProof: a leader receives the revision of new permissions before any read gets the proof that it
// leads. A follower receives it before it accepts entries.
func TestPermissionsBeforeProof(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := memoryNetwork{memnet.New()}
		m.SetDefaultLatency(time.Millisecond)
		n1, n2 := new(testPermissions), new(testPermissions)
		c := stubCluster(t, m, "n1", "n2")
		c.permissions = map[string]Permissions{"n1": n1, "n2": n2}
		s := newStubs(t, c, "n1", "n2")
		leader := s["n1"].peers
		eventually(t, "connection", func() bool { return leader.Confirm(t.Context(), 5, []string{"n1", "n2"}) == nil })

		n2.revision.Store(7)
		result := make(chan error, 1)
		to := leader.remote("n2")
		to.peer.heartbeats.requestHeartbeat(leader, to, 5, false, 0, permissionsChecker{n1, result})
		if err := <-result; err != nil {
			t.Error(err)
		}

		n1.revision.Store(8)
		var resp raft.AppendEntriesResponse
		req := raft.AppendEntriesRequest{
			RPCHeader:    raft.RPCHeader{ProtocolVersion: 3},
			Term:         5,
			PrevLogEntry: 1,
			PrevLogTerm:  1,
			Entries:      []*raft.Log{{Index: 2, Term: 5}},
		}
		if err := leader.AppendEntries("n2", "", &req, &resp); err != nil || !resp.Success {
			t.Errorf("append: %v %v", resp, err)
		}
		if heard := n2.heardRevision.Load(); heard != 8 {
			t.Errorf("n2 has taken entries of a leader that goes by revision 8, and has heard of %d", heard)
		}
	})
}
