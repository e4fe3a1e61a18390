package etcdapi

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/etcdpb"
)

// campaign takes part in an election, and returns when the candidate is elected.
func campaign(t *testing.T, n *Node, value string) *etcdpb.LeaderKey {
	t.Helper()
	resp, err := n.Election.Campaign(timeoutContext(t), &etcdpb.CampaignRequest{Name: []byte("post"), Value: []byte(value), Lease: grant(t, n, 0, 60).ID})
	if err != nil {
		t.Error(err)
	}
	return resp.GetLeader()
}

// TestElection: the second candidate is elected after the first one resigns. An observer gets each leader and each
// value.
func TestElection(t *testing.T) {
	n := Start(t, Options{})
	name := &etcdpb.LeaderRequest{Name: []byte("post")}
	_, err := n.Election.Leader(timeoutContext(t), name)
	wantError(t, "the call", err, codes.Unknown, "election: no leader")
	observer, err := n.Election.Observe(timeoutContext(t), name)
	if err != nil {
		t.Fatal(err)
	}
	expectObserved := func(want string) {
		t.Helper()
		resp, err := observer.Recv()
		if err != nil {
			t.Fatal(err)
		}
		if string(resp.Kv.GetValue()) != want || resp.Header.GetRevision() < resp.Kv.GetModRevision() {
			t.Errorf("the observer got %v, want %q", resp, want)
		}
	}

	first := campaign(t, n, "first")
	expectObserved("first")
	elected := make(chan *etcdpb.LeaderKey, 1)
	go func() { elected <- campaign(t, n, "second") }()
	waitForKeys(t, n, 2)
	if _, err := n.Election.Proclaim(timeoutContext(t), &etcdpb.ProclaimRequest{Leader: first, Value: []byte("first again")}); err != nil {
		t.Fatal(err)
	}
	expectObserved("first again")
	resp, err := n.Election.Leader(timeoutContext(t), name)
	if err != nil || string(resp.Kv.GetValue()) != "first again" || resp.Kv.GetLease() != first.Lease {
		t.Errorf("the leader is %v, %v", resp, err)
	}

	if _, err := n.Election.Resign(timeoutContext(t), &etcdpb.ResignRequest{Leader: first}); err != nil {
		t.Fatal(err)
	}
	second := <-elected
	expectObserved("second")
	if second.GetRev() <= first.GetRev() {
		t.Errorf("the second leader has revision %d, and the first one %d", second.GetRev(), first.GetRev())
	}
	_, err = n.Election.Proclaim(timeoutContext(t), &etcdpb.ProclaimRequest{Leader: first, Value: []byte("still here")})
	wantError(t, "the call", err, codes.Unknown, "election: not leader")
	if _, err := n.Election.Resign(timeoutContext(t), &etcdpb.ResignRequest{Leader: first}); err != nil {
		t.Errorf("resign again: %v", err)
	}
	_, err = n.Election.Resign(timeoutContext(t), &etcdpb.ResignRequest{})
	wantError(t, "the call", err, codes.Unknown, `"leader" field must be provided`)
}

// TestCampaignAgain: a leader that campaigns again with the same lease is still the leader, with the new value.
func TestCampaignAgain(t *testing.T) {
	n := Start(t, Options{})
	first := campaign(t, n, "one")
	resp, err := n.Election.Campaign(timeoutContext(t), &etcdpb.CampaignRequest{Name: []byte("post"), Value: []byte("two"), Lease: first.GetLease()})
	if err != nil || resp.Leader.GetRev() != first.GetRev() {
		t.Fatalf("campaign again: %v, %v", resp, err)
	}
	leader, err := n.Election.Leader(timeoutContext(t), &etcdpb.LeaderRequest{Name: []byte("post")})
	if err != nil || string(leader.Kv.GetValue()) != "two" {
		t.Errorf("the leader is %v, %v", leader, err)
	}
}

// TestReadAfterObserve: a read after an observed value does not have a lower revision, even while other shards have many
// writes.
func TestReadAfterObserve(t *testing.T) {
	n := Start(t, Options{})
	leader := campaign(t, n, "first")
	observer, err := n.Election.Observe(timeoutContext(t), &etcdpb.LeaderRequest{Name: []byte("post")})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := observer.Recv(); err != nil {
		t.Fatal(err)
	}

	cl := n.Client(t)
	ctx, cancel := context.WithCancel(t.Context())
	var elsewhere sync.WaitGroup
	defer elsewhere.Wait()
	defer cancel()
	elsewhere.Go(func() {
		for range cl.Watch(ctx, client.Prefix("elsewhere"), client.Progress(time.Millisecond)) {
		}
	})
	elsewhere.Go(func() {
		for i := 0; ctx.Err() == nil; i++ {
			_, _ = cl.Put(ctx, fmt.Sprintf("elsewhere/%d", i%100), nil)
		}
	})

	for i := range 100 {
		if _, err := n.Election.Proclaim(timeoutContext(t), &etcdpb.ProclaimRequest{Leader: leader, Value: fmt.Append(nil, i)}); err != nil {
			t.Fatal(err)
		}
		observed, err := observer.Recv()
		if err != nil {
			t.Fatal(err)
		}
		read, err := n.KV.Range(timeoutContext(t), &etcdpb.RangeRequest{Key: leader.Key})
		if err != nil {
			t.Fatal(err)
		}
		if read.Header.Revision < observed.Header.Revision {
			t.Fatalf("a read has revision %d after a value at %d", read.Header.Revision, observed.Header.Revision)
		}
	}
}
