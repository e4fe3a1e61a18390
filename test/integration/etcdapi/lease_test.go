package etcdapi

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/etcdpb"
)

// timeoutContext returns a context for the calls of a test.
func timeoutContext(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	t.Cleanup(cancel)
	return ctx
}

// grant grants a lease. With ID 0, the cluster chooses the ID.
func grant(t *testing.T, n *Node, id, ttl int64) *etcdpb.LeaseGrantResponse {
	t.Helper()
	resp, err := n.Lease.LeaseGrant(timeoutContext(t), &etcdpb.LeaseGrantRequest{ID: id, TTL: ttl})
	if err != nil {
		t.Fatal(err)
	}
	return resp
}

// keepAlive renews a lease once, and returns its TTL.
func keepAlive(t *testing.T, n *Node, id int64) int64 {
	t.Helper()
	stream, err := n.Lease.LeaseKeepAlive(timeoutContext(t))
	if err == nil {
		err = stream.Send(&etcdpb.LeaseKeepAliveRequest{ID: id})
	}
	if err != nil {
		t.Fatal(err)
	}
	resp, err := stream.Recv()
	if err != nil {
		t.Fatal(err)
	}
	if resp.ID != id || resp.Header.GetRevision() <= 0 {
		t.Errorf("lease %x got the response %v", id, resp)
	}
	return resp.TTL
}

// putWithLease puts a key that is attached to a lease.
func putWithLease(t *testing.T, n *Node, key string, lease int64) {
	t.Helper()
	if _, err := n.KV.Put(timeoutContext(t), &etcdpb.PutRequest{Key: []byte(key), Value: []byte("v"), Lease: lease}); err != nil {
		t.Fatal(err)
	}
}

// listKeys returns all keys of the keyspace.
func listKeys(t *testing.T, n *Node) (keys []string) {
	t.Helper()
	resp, err := n.KV.Range(timeoutContext(t), &etcdpb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
	if err != nil {
		t.Fatal(err)
	}
	for _, kv := range resp.Kvs {
		keys = append(keys, string(kv.Key))
	}
	return keys
}

// listLeases returns all leases of the keyspace.
func listLeases(t *testing.T, n *Node) (ids []int64) {
	t.Helper()
	resp, err := n.Lease.LeaseLeases(timeoutContext(t), &etcdpb.LeaseLeasesRequest{})
	if err != nil {
		t.Fatal(err)
	}
	for _, l := range resp.Leases {
		ids = append(ids, l.ID)
	}
	return ids
}

// TestLease uses leases from their grant to their end, one with an ID that kvd chooses, and some with IDs that the
// client chooses.
func TestLease(t *testing.T) {
	n := Start(t, Options{})
	ctx := timeoutContext(t)
	for _, chosen := range []int64{0, 1, -7, 1 << 62} {
		t.Run(fmt.Sprintf("id %d", chosen), func(t *testing.T) {
			granted := grant(t, n, chosen, 60)
			id := granted.ID
			if (chosen == 0 && id <= 0) || (chosen != 0 && id != chosen) || granted.TTL != 60 || granted.Header.GetRevision() <= 0 {
				t.Fatalf("granted %v", granted)
			}
			_, err := n.Lease.LeaseGrant(ctx, &etcdpb.LeaseGrantRequest{ID: id, TTL: 60})
			wantError(t, "the call", err, codes.FailedPrecondition, "etcdserver: lease already exists")

			putWithLease(t, n, "b", id)
			putWithLease(t, n, "a", id)
			read, err := n.KV.Range(ctx, &etcdpb.RangeRequest{Key: []byte("a")})
			if err != nil || len(read.Kvs) != 1 || read.Kvs[0].Lease != id {
				t.Errorf("the key reads as %v, %v", read, err)
			}

			if ttl := keepAlive(t, n, id); ttl != 60 {
				t.Errorf("renewed for %d s", ttl)
			}
			left, err := n.Lease.LeaseTimeToLive(ctx, &etcdpb.LeaseTimeToLiveRequest{ID: id, Keys: true})
			if err != nil {
				t.Fatal(err)
			}
			if left.ID != id || left.TTL < 1 || left.TTL > 60 || left.GrantedTTL != 60 || fmt.Sprintf("%s", left.Keys) != "[a b]" {
				t.Errorf("the lease is %v", left)
			}
			if ids := listLeases(t, n); !slices.Equal(ids, []int64{id}) {
				t.Errorf("the keyspace has the leases %d", ids)
			}

			revoked, err := n.Lease.LeaseRevoke(ctx, &etcdpb.LeaseRevokeRequest{ID: id})
			if err != nil {
				t.Fatal(err)
			}
			if revoked.Header.GetRevision() <= granted.Header.GetRevision() {
				t.Errorf("the keys were deleted at revision %d, but the lease was granted at %d", revoked.Header.GetRevision(), granted.Header.GetRevision())
			}
			if left := listKeys(t, n); len(left) > 0 || len(listLeases(t, n)) > 0 {
				t.Errorf("after the lease was revoked, the keys %q are left", left)
			}

			w := openWatches(ctx, t, n.Conn)
			w.create(&etcdpb.WatchCreateRequest{Key: []byte("a"), StartRevision: granted.Header.Revision, PrevKv: true})
			for deleted := false; !deleted; {
				for _, e := range w.next().Events {
					kv := e.Kv
					deleted = e.Type == etcdpb.Event_DELETE
					if deleted {
						kv = e.PrevKv
					}
					if kv.Lease != id {
						t.Errorf("a watch from an old revision has lease %d in %v", kv.Lease, e)
					}
				}
			}
		})
	}
}

// TestUnknownLease: requests for a lease that does not exist get the same responses as in etcd.
func TestUnknownLease(t *testing.T) {
	n := Start(t, Options{})
	ctx := timeoutContext(t)
	revoked := grant(t, n, 0, 60).ID
	if _, err := n.Lease.LeaseRevoke(ctx, &etcdpb.LeaseRevokeRequest{ID: revoked}); err != nil {
		t.Fatal(err)
	}
	for _, id := range []int64{revoked, 12345} {
		if ttl := keepAlive(t, n, id); ttl != 0 {
			t.Errorf("lease %x is renewed for %d s", id, ttl)
		}
		resp, err := n.Lease.LeaseTimeToLive(ctx, &etcdpb.LeaseTimeToLiveRequest{ID: id, Keys: true})
		if err != nil || resp.TTL != -1 || resp.ID != id || len(resp.Keys) > 0 {
			t.Errorf("lease %x is %v, %v", id, resp, err)
		}
		_, err = n.Lease.LeaseRevoke(ctx, &etcdpb.LeaseRevokeRequest{ID: id})
		wantError(t, "the call", err, codes.NotFound, "etcdserver: requested lease not found")
	}
}

// TestRestoredLease: 'kvctl backup restore --with-leased' restores keys without their leases. Clients that choose the IDs
// of their leases can then grant the same ones again.
func TestRestoredLease(t *testing.T) {
	n := Start(t, Options{})
	ctx, c := timeoutContext(t), n.Client(t)
	const id = 12345
	grant(t, n, id, 60)

	restored := client.Txn{}
	for kv, err := range c.Range(ctx, client.Prefix("{etcd/")) {
		if err != nil {
			t.Fatal(err)
		}
		restored.Then = append(restored.Then, client.OpPut(kv.Key, kv.Value, client.AllowReserved()))
	}
	if _, err := c.Txn(ctx, restored); err != nil || len(restored.Then) == 0 {
		t.Fatalf("restore %d keys: %v", len(restored.Then), err)
	}

	if ids := listLeases(t, n); len(ids) > 0 {
		t.Errorf("after the restore there are the leases %d", ids)
	}
	if ttl := keepAlive(t, n, id); ttl != 0 {
		t.Errorf("the lease is renewed for %d s", ttl)
	}

	grant(t, n, id, 60)
	putWithLease(t, n, "a", id)
	if ids := listLeases(t, n); !slices.Equal(ids, []int64{id}) {
		t.Errorf("the keyspace has the leases %d", ids)
	}
}

// TestLeaseTTL: very short TTLs are raised and very long ones are lowered, as the response shows. TTLs above etcd's limit
// are rejected.
func TestLeaseTTL(t *testing.T) {
	n := Start(t, Options{})
	const longest = int64(client.MaxLeaseTTL / time.Second)
	for requested, want := range map[int64]int64{-1: 1, 0: 1, 1: 1, 3600: 3600, longest: longest, 9_000_000_000: longest} {
		if got := grant(t, n, 0, requested).TTL; got != want {
			t.Errorf("a lease for %d s has %d s, want %d", requested, got, want)
		}
	}
	_, err := n.Lease.LeaseGrant(timeoutContext(t), &etcdpb.LeaseGrantRequest{TTL: 9_000_000_001})
	wantError(t, "the call", err, codes.OutOfRange, "etcdserver: too large lease TTL")
}

// TestLeaseWithManyKeys: the keys of a lease are complete, even if there are more than a shard lists.
func TestLeaseWithManyKeys(t *testing.T) {
	const batches, perBatch = 101, 100
	n := Start(t, Options{})
	id := grant(t, n, 0, 3600).ID
	putWithLease(t, n, "other", 0)
	for batch := range batches {
		var txn etcdpb.TxnRequest
		for i := range perBatch {
			put := &etcdpb.PutRequest{Key: fmt.Appendf(nil, "%d-%d", batch, i), Lease: id}
			txn.Success = append(txn.Success, &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestPut{RequestPut: put}})
		}
		if _, err := n.KV.Txn(timeoutContext(t), &txn); err != nil {
			t.Fatal(err)
		}
	}

	resp, err := n.Lease.LeaseTimeToLive(timeoutContext(t), &etcdpb.LeaseTimeToLiveRequest{ID: id, Keys: true})
	if got := len(resp.GetKeys()); got != batches*perBatch {
		t.Errorf("got %d keys and %v, want %d", got, err, batches*perBatch)
	}
}

// TestLeasesOfKeyspace: a keyspace does not list the leases of kvd's own clients.
func TestLeasesOfKeyspace(t *testing.T) {
	n := Start(t, Options{})
	c := n.Client(t)
	for range 32 {
		lease, err := c.Grant(timeoutContext(t), time.Minute)
		if err != nil {
			t.Fatal(err)
		}
		if int64(lease) > 0 {
			t.Fatalf("lease %x of kvd's client is in a slot for keyspaces", lease)
		}
	}
	id := grant(t, n, 0, 60).ID
	if ids := listLeases(t, n); !slices.Equal(ids, []int64{id}) {
		t.Errorf("the keyspace has the leases %d, want %d", ids, id)
	}
}

// TestLeaseExpires: a lease that is not renewed expires. Its keys are deleted, and its ID can be used again.
func TestLeaseExpires(t *testing.T) {
	runInVirtualTime(t, func(t *testing.T, n *Node) {
		const ttl = 12
		grant(t, n, 77, ttl)
		putWithLease(t, n, "a", 77)
		ctx := timeoutContext(t)
		for len(listKeys(t, n)) > 0 || len(listLeases(t, n)) > 0 {
			select {
			case <-ctx.Done():
				t.Fatalf("the keyspace still has the keys %q and the leases %d", listKeys(t, n), listLeases(t, n))
			case <-time.After(10 * time.Millisecond):
			}
		}
		grant(t, n, 77, ttl)
	})
}

// TestRenewWithoutLeader: if a client requires a leader, its stream of renewals ends soon when there is none, so that
// it can renew its leases elsewhere. Other streams wait.
func TestRenewWithoutLeader(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	c := connectWithoutLeader(t)

	renew := func(ctx context.Context) <-chan error {
		t.Helper()
		stream, err := c.Lease.LeaseKeepAlive(ctx)
		if err == nil {
			err = stream.Send(&etcdpb.LeaseKeepAliveRequest{ID: 1})
		}
		if err != nil {
			t.Fatal(err)
		}
		ended := make(chan error, 1)
		go func() {
			_, err := stream.Recv()
			ended <- err
		}()
		return ended
	}

	waiting := renew(ctx)
	select {
	case err := <-renew(metadata.AppendToOutgoingContext(ctx, "hasleader", "true")):
		if status.Code(err) != codes.Unavailable || status.Convert(err).Message() != "etcdserver: no leader" {
			t.Errorf("the stream ends with %v", err)
		}
	case err := <-waiting:
		t.Errorf("the stream of a client that does not require a leader ended first, with %v", err)
	}
}
