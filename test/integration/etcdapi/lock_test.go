package etcdapi

import (
	"bytes"
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/etcdpb"
)

// unlock releases a lock.
func unlock(t *testing.T, n *Node, key []byte) {
	t.Helper()
	if _, err := n.Lock.Unlock(timeoutContext(t), &etcdpb.UnlockRequest{Key: key}); err != nil {
		t.Error(err)
	}
}

// waitForKeys waits until the keyspace has this number of keys.
func waitForKeys(t *testing.T, n *Node, count int) {
	t.Helper()
	ctx := timeoutContext(t)
	for len(listKeys(t, n)) != count {
		select {
		case <-ctx.Done():
			t.Fatalf("the keyspace has %q, want %d keys", listKeys(t, n), count)
		case <-time.After(time.Millisecond):
		}
	}
}

// TestLock: a lock has one holder at a time. Its keys are named as in etcd.
func TestLock(t *testing.T) {
	n := Start(t, Options{})
	const callers = 8
	var holders atomic.Int32
	ended := make(chan struct{})
	for range callers {
		lease := grant(t, n, 0, 60).ID
		go func() {
			defer func() { ended <- struct{}{} }()
			resp, err := n.Lock.Lock(timeoutContext(t), &etcdpb.LockRequest{Name: []byte("door"), Lease: lease})
			if err != nil {
				t.Error(err)
				return
			}

			if holders.Add(1) != 1 {
				t.Error("two callers have the lock")
			}
			if want := fmt.Sprintf("door/%x", lease); string(resp.Key) != want || resp.Header.GetRevision() <= 0 {
				t.Errorf("the lock has the key %q at revision %d, want %q", resp.Key, resp.Header.GetRevision(), want)
			}
			holders.Add(-1)
			unlock(t, n, resp.Key)
		}()
	}

	for range callers {
		<-ended
	}
	if left := listKeys(t, n); len(left) > 0 {
		t.Errorf("the keys %q are left", left)
	}
}

// TestLockAlongsideMutexes: a lock request waits for a key that a program with etcd's concurrency.Mutex has created.
func TestLockAlongsideMutexes(t *testing.T) {
	n := Start(t, Options{})
	putWithLease(t, n, "door/1234", 0)
	putWithLease(t, n, "doors/1", 0) // a key of another lock

	locked := make(chan *etcdpb.LockResponse, 1)
	go func() {
		resp, err := n.Lock.Lock(timeoutContext(t), &etcdpb.LockRequest{Name: []byte("door")})
		if err != nil {
			t.Error(err)
		}
		locked <- resp
	}()
	waitForKeys(t, n, 3) // until the lock request has created its key
	select {
	case resp := <-locked:
		t.Errorf("got the lock with key %q while another program holds it", resp.GetKey())
	default:
	}

	unlock(t, n, []byte("door/1234"))
	if resp := <-locked; !bytes.HasPrefix(resp.GetKey(), []byte("door/")) {
		t.Errorf("the lock has the key %q", resp.GetKey())
	}
}

// TestCanceledLock: a canceled lock request leaves no key behind. A request whose lease ends does not get the lock.
func TestCanceledLock(t *testing.T) {
	n := Start(t, Options{})
	putWithLease(t, n, "door/1234", 0)
	ctx, cancel := context.WithCancel(timeoutContext(t))
	ended := make(chan error, 2)
	lock := func(ctx context.Context, lease int64) {
		_, err := n.Lock.Lock(ctx, &etcdpb.LockRequest{Name: []byte("door"), Lease: lease})
		ended <- err
	}
	go lock(ctx, grant(t, n, 0, 60).ID)
	waitForKeys(t, n, 2)
	cancel()
	if err := <-ended; status.Code(err) != codes.Canceled {
		t.Errorf("canceled lock request: %v", err)
	}
	waitForKeys(t, n, 1)

	lease := grant(t, n, 0, 60).ID
	go lock(timeoutContext(t), lease)
	waitForKeys(t, n, 2)
	if _, err := n.Lease.LeaseRevoke(timeoutContext(t), &etcdpb.LeaseRevokeRequest{ID: lease}); err != nil {
		t.Fatal(err)
	}
	unlock(t, n, []byte("door/1234"))
	wantError(t, "the call", <-ended, codes.Unknown, "mutex: session is expired")

	go lock(timeoutContext(t), lease)
	wantError(t, "the call", <-ended, codes.NotFound, "etcdserver: requested lease not found")
}

// TestLockHeaderRevisions: the revision in the response to a grant, lock, unlock or resignation covers all earlier writes, and is
// not ahead of a later read.
func TestLockHeaderRevisions(t *testing.T) {
	n := Start(t, Options{})
	ctx := timeoutContext(t)
	type response interface{ GetHeader() *etcdpb.ResponseHeader }
	var last int64
	inOrder := func(resp response, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		got := resp.GetHeader().GetRevision()
		if got < last {
			t.Errorf("%T: got revision %d, want at least %d", resp, got, last)
		}
		last = got
	}
	check := func(resp response, err error) {
		t.Helper()
		inOrder(resp, err)
		inOrder(n.KV.Range(ctx, &etcdpb.RangeRequest{Key: []byte("a"), Revision: last}))
		inOrder(n.KV.Put(ctx, &etcdpb.PutRequest{Key: []byte("a")}))
	}

	check(n.KV.Put(ctx, &etcdpb.PutRequest{Key: []byte("a")}))
	check(n.Lease.LeaseGrant(ctx, &etcdpb.LeaseGrantRequest{TTL: 600}))
	check(n.Lease.LeaseGrant(ctx, &etcdpb.LeaseGrantRequest{ID: 7, TTL: 600}))
	locked, err := n.Lock.Lock(ctx, &etcdpb.LockRequest{Name: []byte("door"), Lease: 7})
	check(locked, err)
	elected, err := n.Election.Campaign(ctx, &etcdpb.CampaignRequest{Name: []byte("chair"), Lease: 7})
	check(elected, err)

	// The second round deletes nothing.
	for range 2 {
		check(n.Lock.Unlock(ctx, &etcdpb.UnlockRequest{Key: locked.Key}))
		check(n.Election.Resign(ctx, &etcdpb.ResignRequest{Leader: elected.Leader}))
	}
}

// TestFullQuota: in a full keyspace, clients can still get locks, delete keys and compact.
func TestFullQuota(t *testing.T) {
	t.Parallel()
	n := Start(t, Options{})
	cl := n.Client(t)
	m, err := cl.Admin().ClusterMap(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	if _, err := cl.Admin().SetQuota(t.Context(), client.QuotaChange{Prefix: m.Spaces[0].Tag, Keys: new(uint64(1)), Bytes: new(uint64(1))}); err != nil {
		t.Fatal(err)
	}

	var revision int64
	for i := 0; ; i++ {
		resp, err := n.KV.Put(timeoutContext(t), &etcdpb.PutRequest{Key: fmt.Append(nil, i)})
		if status.Code(err) == codes.ResourceExhausted {
			break
		}
		if err != nil {
			t.Fatal(err)
		}
		revision = resp.Header.Revision
		time.Sleep(10 * time.Millisecond)
	}

	locked, err := n.Lock.Lock(timeoutContext(t), &etcdpb.LockRequest{Name: []byte("door"), Lease: grant(t, n, 0, 60).ID})
	if err != nil {
		t.Fatal(err)
	}
	unlock(t, n, locked.Key)
	if _, err := n.KV.DeleteRange(timeoutContext(t), &etcdpb.DeleteRangeRequest{Key: []byte("0")}); err != nil {
		t.Error(err)
	}
	if _, err := n.KV.Compact(timeoutContext(t), &etcdpb.CompactionRequest{Revision: revision}); err != nil {
		t.Error(err)
	}
}
