package transport

import (
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"
	dto "github.com/prometheus/client_model/go"

	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// testElection has a candidate on node "a" in term 5, and a node "b" whose replica is not open yet.
type testElection struct {
	t         *testing.T
	candidate *Replica
	voter     *Transport
	ended     atomic.Bool   // "a" is no longer a candidate
	rivalTerm atomic.Uint64 // the term in which "b" is a candidate
}

func startTestElection(t *testing.T) *testElection {
	t.Helper()
	c := stubCluster(t, memoryNetwork{memnet.New()}, "a", "b")
	a := c.open("a", nil, nil)
	v := &testElection{t: t, voter: c.open("b", nil, nil)}
	t.Cleanup(func() { _, _ = a.Close(), v.voter.Close() })
	var err error
	v.candidate, err = a.AddReplica(ReplicaConfig{
		ShardID: 1, TermAndRole: func() (uint64, bool) { return 5, false },
		Campaigns: func(term uint64) bool { return term == 5 && !v.ended.Load() },
	})
	if err != nil {
		t.Fatal(err)
	}
	return v
}

// openVoter opens the replica on "b", which passes each request to respond.
func (v *testElection) openVoter(respond func(raft.RPC)) *Replica {
	v.t.Helper()
	b, err := v.voter.AddReplica(ReplicaConfig{
		ShardID: 1, TermAndRole: func() (uint64, bool) { return 5, true },
		Campaigns: func(term uint64) bool { return term == v.rivalTerm.Load() },
	})
	if err != nil {
		v.t.Fatal(err)
	}
	go func() {
		for {
			select {
			case rpc := <-b.Consumer():
				respond(rpc)
			case <-b.done:
				return
			}
		}
	}()
	return b
}

// requestVote requests the vote of "b" in the background.
func (v *testElection) requestVote(resp *raft.RequestVoteResponse) <-chan error {
	done := make(chan error, 1)
	go func() { done <- v.candidate.RequestVote("b", "", &raft.RequestVoteRequest{Term: 5}, resp) }()
	return done
}

// TestVoterOpensLate: a candidate gets the vote of a replica soon after it opens. Until then it backs off, because a
// starting node may have thousands of replicas to open.
func TestVoterOpensLate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const wait = 20 * time.Second
		v := startTestElection(t)
		var resp raft.RequestVoteResponse
		done := v.requestVote(&resp)
		time.Sleep(wait)

		var received dto.Metric
		if err := v.voter.cfg.Metrics.class(classFast).receivedFrames.Write(&received); err != nil {
			t.Fatal(err)
		}
		// The connection also carries clock readings and pings.
		if got, limit := received.Counter.GetValue(), 3*float64(wait/retryPauseMax); got > limit {
			t.Errorf("got %v frames in %v, want at most %v", got, wait, limit)
		}

		v.openVoter(func(rpc raft.RPC) { rpc.Respond(&raft.RequestVoteResponse{Term: 5, Granted: true}, nil) })
		opened := time.Now()
		if err := <-done; err != nil || !resp.Granted {
			t.Errorf("got %+v and error %v, want the vote", resp, err)
		}
		if took := time.Since(opened); took > maxCatchUpTime {
			t.Errorf("the vote took %v, want at most %v", took, maxCatchUpTime)
		}
	})
}

// TestVoteRetriesEnd: a request is no longer retried once the next election has begun, or the candidacy has ended.
func TestVoteRetriesEnd(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		v := startTestElection(t)
		first := v.requestVote(new(raft.RequestVoteResponse))
		time.Sleep(time.Second)
		second := v.requestVote(new(raft.RequestVoteResponse))
		time.Sleep(time.Second)
		if len(first) != 1 || len(second) != 0 {
			t.Fatalf("got %d results of the first election and %d of the second, want 1 and 0", len(first), len(second))
		}

		v.ended.Store(true)
		time.Sleep(time.Second)
		if len(second) == 0 {
			t.Fatal("the request outlasted the candidacy")
		}
		if err := <-second; !errors.Is(err, ErrUnknownReplica) {
			t.Errorf("got %v, want ErrUnknownReplica", err)
		}
		if v.candidate.AwaitsVote("b") {
			t.Error("the replica still awaits the vote")
		}
	})
}

// TestRejectedPreVote: a rejected pre-vote is retried, unless the voter has a newer term, which Raft has to learn.
func TestRejectedPreVote(t *testing.T) {
	for voterTerm, want := range map[uint64]raft.RequestPreVoteResponse{5: {Term: 6, Granted: true}, 7: {Term: 7}} {
		synctest.Test(t, func(t *testing.T) {
			v := startTestElection(t)
			next := &raft.RequestPreVoteResponse{Term: voterTerm}
			v.openVoter(func(rpc raft.RPC) {
				rpc.Respond(next, nil)
				next = &raft.RequestPreVoteResponse{Term: 6, Granted: true}
			})
			var got raft.RequestPreVoteResponse
			err := v.candidate.RequestPreVote("b", "", &raft.RequestPreVoteRequest{Term: 6}, &got)
			if err != nil || got.Term != want.Term || got.Granted != want.Granted {
				t.Errorf("voter in term %d: got %+v and error %v, want %+v", voterTerm, got, err, want)
			}
		})
	}
}

// TestPreVoteOfRival: a candidate rejects a pre-vote only while it waits for votes in that term. Otherwise a replica that has
// missed the term could never be elected.
func TestPreVoteOfRival(t *testing.T) {
	for name, test := range map[string]struct {
		rivalTerm, requestTerm uint64
		want                   bool
	}{
		"votes in an earlier term":     {5, 5, true},
		"pre-votes for the same term":  {5, 6, true},
		"votes in the same term":       {6, 6, false},
		"pre-votes after its election": {6, 7, true},
	} {
		synctest.Test(t, func(t *testing.T) {
			v := startTestElection(t)
			v.rivalTerm.Store(test.rivalTerm)
			rival := v.openVoter(func(rpc raft.RPC) { rpc.Respond(&raft.RequestPreVoteResponse{Term: 6, Granted: true}, nil) })
			defer rival.ballots.begin("c", &peerpb.VoteRequest{Term: test.requestTerm})()
			time.AfterFunc(time.Second, func() { v.ended.Store(true) })

			var got raft.RequestPreVoteResponse
			if err := v.candidate.RequestPreVote("b", "", &raft.RequestPreVoteRequest{Term: 6}, &got); err != nil {
				t.Fatal(err)
			}
			if got.Granted != test.want {
				t.Errorf("the rival requests %s: got granted=%v, want %v", name, got.Granted, test.want)
			}
		})
	}
}

// TestIsVoting: a replica is voting from the arrival of a request until it has stored its vote.
func TestIsVoting(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		v := startTestElection(t)
		voter := v.openVoter(func(rpc raft.RPC) {
			time.Sleep(2 * time.Second)
			rpc.Respond(&raft.RequestVoteResponse{Term: 5, Granted: true}, nil)
		})
		done := v.requestVote(new(raft.RequestVoteResponse))

		time.Sleep(time.Second)
		if !voter.IsVoting() {
			t.Error("the replica is not voting while it stores its vote")
		}

		if err := <-done; err != nil {
			t.Fatal(err)
		}
		synctest.Wait()
		if voter.IsVoting() {
			t.Error("the replica is still voting after its response")
		}
	})
}
