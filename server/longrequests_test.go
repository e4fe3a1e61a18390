package server_test

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// changePermissions changes permissions as root. It returns once the node has applied the change.
func (w *testNode) changePermissions(change *kvdpb.AccessChange) *kvdpb.ChangeAccessResponse {
	w.t.Helper()
	resp, err := kvdpb.NewAccessClient(w.conn).ChangeAccess(w.loginContext("root"), &kvdpb.ChangeAccessRequest{Change: change})
	if err != nil {
		w.t.Fatal(err)
	}
	return resp
}

// revokeFromCart takes a grant on shop/ from cart.
func (w *testNode) revokeFromCart(kind kvdpb.Grant_Kind) {
	w.t.Helper()
	w.changePermissions(&kvdpb.AccessChange{What: &kvdpb.AccessChange_Role{Role: &kvdpb.RoleChange{Name: "cart", Revoke: shopGrants(kind)}}})
}

// openWatches returns a stream with a watch for each range. Their ids begin with 1.
func (w *testNode) openWatches(ctx context.Context, ranges ...[2]string) kvdpb.KV_WatchClient {
	w.t.Helper()
	s, err := kvdpb.NewKVClient(w.conn).Watch(ctx)
	if err != nil {
		w.t.Fatal(err)
	}
	for i, r := range ranges {
		err := s.Send(&kvdpb.WatchRequest{Header: &kvdpb.Header{Shard: w.shard}, Request: &kvdpb.WatchRequest_Create{
			Create: &kvdpb.WatchCreate{Watch: uint64(i) + 1, Start: []byte(r[0]), End: []byte(r[1])},
		}})
		if err != nil {
			w.t.Fatal(err)
		}
		if resp, err := s.Recv(); err != nil || len(resp.Joined) != 1 {
			w.t.Fatalf("watch %q: %v, %v", r, resp, err)
		}
	}
	return s
}

// TestRevokedWatch: a watch ends when its user may no longer read its keys, and gets no later change. The other watches of
// the stream continue.
func TestRevokedWatch(t *testing.T) {
	w := startTestNode(t)
	w.changePermissions(&kvdpb.AccessChange{What: &kvdpb.AccessChange_Role{Role: &kvdpb.RoleChange{Name: "cart", Grant: grantsOn("bar/", readGrant)}}})
	s := w.openWatches(w.loginContext("cart"), [2]string{"shop/", "shop0"}, [2]string{"bar/", "bar0"})

	w.revokeFromCart(readGrant)
	root := kvdpb.NewKVClient(w.conn)
	if _, err := root.Txn(w.loginContext("root"), &kvdpb.TxnRequest{Then: []*kvdpb.TxnOp{
		{Op: &kvdpb.TxnOp_Put{Put: &kvdpb.PutOp{Key: sampleKey, Value: []byte("secret")}}},
		{Op: &kvdpb.TxnOp_Put{Put: &kvdpb.PutOp{Key: []byte("bar/{shop/a}")}}},
	}}); err != nil {
		t.Fatal(err)
	}

	for received, ended := false, false; !received || !ended; {
		resp, err := s.Recv()
		if err != nil {
			t.Fatal(err)
		}
		for _, e := range resp.Events {
			received = true
			if string(e.Kv.Key) == string(sampleKey) {
				t.Fatal("a revoked watch goes on")
			}
		}
		if len(resp.Ended) > 0 {
			ended = true
			if resp.Ended[0] != 1 || len(resp.Ended) != 1 || resp.Error.GetReason() != kvdpb.Reason_REASON_DENIED {
				t.Fatalf("ended: %v", resp)
			}
		}
	}
}

// TestRevokedLock: clients that wait for a lock or observe it get an error when they may no longer use it.
func TestRevokedLock(t *testing.T) {
	w := startTestNode(t)
	locks := kvdpb.NewLockClient(w.conn)
	hold := &kvdpb.LockOp{Name: sampleKey, Op: &kvdpb.LockOp_Acquire{Acquire: &kvdpb.LockAcquire{TtlMs: 600_000}}}
	if _, err := locks.Write(w.loginContext("root"), &kvdpb.LockRequest{Op: hold}); err != nil {
		t.Fatal(err)
	}
	queued, err := locks.Write(w.loginContext("cart"), &kvdpb.LockRequest{Op: hold})
	if err != nil || queued.Result.Granted {
		t.Fatalf("%v, %v", queued, err)
	}

	states, err := locks.Observe(w.loginContext("cart"), &kvdpb.LockObserveRequest{Name: sampleKey})
	if err == nil {
		_, err = states.Recv()
	}
	if err != nil {
		t.Fatal(err)
	}
	waited := make(chan error, 1)
	go func() {
		_, err := locks.Await(w.loginContext("cart"), &kvdpb.LockAwaitRequest{Name: sampleKey, Token: queued.Result.Token})
		waited <- err
	}()

	w.revokeFromCart(lockGrant)
	_, err = states.Recv()
	wantReason(t, err, kvdpb.Reason_REASON_DENIED)
	wantReason(t, <-waited, kvdpb.Reason_REASON_DENIED)
}

// TestStreamsEndWithToken: streams end when the token of their caller expires or is revoked.
func TestStreamsEndWithToken(t *testing.T) {
	var ahead atomic.Int64
	w := startTestNodeAt(t, func() time.Time { return time.Now().Add(time.Duration(ahead.Load())) })
	added := w.changePermissions(&kvdpb.AccessChange{What: &kvdpb.AccessChange_AddToken{AddToken: &kvdpb.Token{
		User: "cart", EndsMs: uint64(time.Now().Add(time.Hour).UnixMilli()),
	}}})
	first := w.tokens["cart"]

	for cause, end := range map[string]func(){
		"its end": func() { ahead.Store(int64(time.Hour)) },
		"revocation": func() {
			w.changePermissions(&kvdpb.AccessChange{What: &kvdpb.AccessChange_RevokeToken{RevokeToken: first[4:14]}})
		},
	} {
		w.tokens["cart"] = first
		if cause == "its end" {
			w.tokens["cart"] = added.Token
		}

		watch := w.openWatches(w.loginContext("cart"), [2]string{"shop/", "shop0"})
		batch, err := kvdpb.NewKVClient(w.conn).Batch(w.loginContext("cart"))
		if err == nil {
			err = batch.Send(&kvdpb.BatchRequest{Id: 1, Gets: []*kvdpb.GetOp{sampleGet}})
		}
		if err != nil {
			t.Fatal(err)
		}
		if resp, err := batch.Recv(); err != nil || resp.Gets[0].Error != nil {
			t.Fatalf("%v, %v", resp, err)
		}

		end()
		// Progress reports may precede the end of the stream.
		resp, err := watch.Recv()
		for err == nil && len(resp.Events) == 0 {
			resp, err = watch.Recv()
		}
		if status.Code(err) != codes.Unauthenticated {
			t.Errorf("after %s of the token, the watch says %v, %v", cause, resp, err)
		}
		_, err = batch.Recv()
		if status.Code(err) != codes.Unauthenticated {
			t.Errorf("after %s of the token, the stream of messages says %v", cause, err)
		}
	}
}
