package server_test

import (
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// createUser adds another user.
func (w *testNode) createUser(name string, grants ...*kvdpb.Grant) {
	w.t.Helper()
	for _, change := range []*kvdpb.ChangeAccessRequest{
		{Change: &kvdpb.AccessChange{What: &kvdpb.AccessChange_Role{Role: &kvdpb.RoleChange{Name: name, Grant: grants}}}},
		addUserRequest(&kvdpb.UserChange{Name: name, AddRoles: []string{name}, Token: new(kvdpb.Token)}),
	} {
		resp, err := kvdpb.NewAccessClient(w.conn).ChangeAccess(w.loginContext("root"), change)
		if err != nil {
			w.t.Fatal(err)
		}
		w.tokens[name] = resp.Token
	}
}

// TestCreateRight: users who may only create keys can add new ones, but neither change nor delete any.
func TestCreateRight(t *testing.T) {
	w := startTestNode(t)
	w.createUser("producer", grantsOn("", kvdpb.Grant_KIND_CREATE)...)
	kv, producer := kvdpb.NewKVClient(w.conn), w.loginContext("producer")
	put := func(key string) *kvdpb.TxnOp {
		return &kvdpb.TxnOp{Op: &kvdpb.TxnOp_Put{Put: &kvdpb.PutOp{Key: []byte(key), Value: []byte("mine")}}}
	}

	for _, key := range []string{"shop/new", "shop/new2"} {
		if _, err := kv.Put(producer, putReq(key, "mine")); err != nil {
			t.Errorf("put of a new key: %v", err)
		}
	}
	if resp, err := kv.Txn(producer, &kvdpb.TxnRequest{Then: []*kvdpb.TxnOp{put("shop/new3"), put("shop/new4")}}); err != nil || !resp.Succeeded {
		t.Errorf("transaction with new keys: %v, %v", resp, err)
	}
	if resp, err := kv.Txn(producer, &kvdpb.TxnRequest{Then: []*kvdpb.TxnOp{put("shop/new5"), put("shop/a")}}); err != nil || resp.Succeeded {
		t.Errorf("transaction with a key that exists: %v, %v", resp, err)
	}

	conditional := putReq("shop/a", "mine")
	conditional.Op.IfRevision = proto.Uint64(5)
	previous := putReq("shop/new6", "mine")
	previous.Op.Prev = true
	_, err := kv.Put(producer, putReq("shop/a", "mine"))
	if e := errorDetail(err); e.GetReason() != kvdpb.Reason_REASON_CONDITION_FAILED || e.Revision != 1 {
		t.Errorf("put of a key that exists: %v", e)
	}

	for name, call := range map[string]func() error{
		"put with a revision":         func() error { _, err := kv.Put(producer, conditional); return err },
		"put with the previous value": func() error { _, err := kv.Put(producer, previous); return err },
		"put in the other branch": func() error {
			_, err := kv.Txn(producer, &kvdpb.TxnRequest{Then: []*kvdpb.TxnOp{put("shop/new7")}, Otherwise: []*kvdpb.TxnOp{put("shop/a")}})
			return err
		},
		"delete in a transaction": func() error {
			_, err := kv.Txn(producer, &kvdpb.TxnRequest{Then: []*kvdpb.TxnOp{opDelete}})
			return err
		},
		"delete": func() error {
			_, err := kv.Delete(producer, &kvdpb.DeleteRequest{Op: &kvdpb.DeleteOp{Key: sampleKey}})
			return err
		},
		"delete of a range": func() error {
			_, err := kv.DeleteRange(producer, &kvdpb.DeleteRangeRequest{Header: &kvdpb.Header{Shard: w.shard}, Start: sampleKey, End: sampleKeysEnd})
			return err
		},
		"get": func() error { _, err := kv.Get(producer, &kvdpb.GetRequest{Op: sampleGet}); return err },
	} {
		if e := errorDetail(call()); e.GetReason() != kvdpb.Reason_REASON_DENIED {
			t.Errorf("%s: %v", name, e)
		}
	}

	if resp, err := kv.Get(w.loginContext("cart"), &kvdpb.GetRequest{Op: sampleGet}); err != nil || string(resp.Kv.GetValue()) != "1" {
		t.Errorf("shop/a is %v, %v", resp, err)
	}
}

// TestLockOfAnotherUser: a user who may use a lock can neither release it for another user nor change its value, although
// every user of the lock can see its token. Operators can.
func TestLockOfAnotherUser(t *testing.T) {
	w := startTestNode(t)
	locks := kvdpb.NewLockClient(w.conn)
	write := func(name string, op *kvdpb.LockOp) (*kvdpb.LockResult, *kvdpb.Error) {
		op.Name = []byte("shop/nightly")
		resp, err := locks.Write(w.loginContext(name), &kvdpb.LockRequest{Op: op})
		return resp.GetResult(), errorDetail(err)
	}
	take := func() uint64 {
		t.Helper()
		got, e := write("cart", &kvdpb.LockOp{Op: &kvdpb.LockOp_Acquire{Acquire: &kvdpb.LockAcquire{TtlMs: 600_000}}})
		if e != nil || !got.Granted {
			t.Fatalf("acquire: %v, %v", got, e)
		}
		return got.Token
	}
	release := func(token uint64) *kvdpb.LockOp {
		return &kvdpb.LockOp{Op: &kvdpb.LockOp_Release{Release: &kvdpb.LockRelease{Token: token}}}
	}
	update := func(token uint64) *kvdpb.LockOp {
		return &kvdpb.LockOp{Op: &kvdpb.LockOp_Update{Update: &kvdpb.LockUpdate{Token: token, Value: []byte("mine")}}}
	}

	token := take()
	for name, op := range map[string]*kvdpb.LockOp{"release": release(token), "update": update(token)} {
		if _, e := write("locker", op); e.GetReason() != kvdpb.Reason_REASON_DENIED {
			t.Errorf("%s by another user: %v", name, e)
		}
	}

	if _, e := write("cart", update(token)); e != nil {
		t.Errorf("update by the holder: %v", e)
	}
	if got, e := write("cart", release(token)); e != nil || got.Released != 1 {
		t.Errorf("release by the holder: %v, %v", got, e)
	}
	if got, e := write("operator", release(take())); e != nil || got.Released != 1 {
		t.Errorf("release by an operator: %v, %v", got, e)
	}
}

// TestHiddenRevision: a revision is a time, so users who may write a key but not read it only learn whether the key exists.
func TestHiddenRevision(t *testing.T) {
	w := startTestNode(t)
	kv := kvdpb.NewKVClient(w.conn)
	first, err := kv.Put(w.loginContext("root"), putReq("shop/a", "1"))
	if err != nil {
		t.Fatal(err)
	}

	for name, knows := range map[string]bool{"writer": false, "editor": true} {
		req := putReq("shop/a", "2")
		req.Op.IfRevision = proto.Uint64(5)
		req.Attempt = &kvdpb.Attempt{ClientId: uint64(len(name)) + 7, Seq: 1, FirstRev: first.Revision}
		_, err := kv.Put(w.loginContext(name), req)
		errs := []*kvdpb.Error{errorDetail(err)}
		settled, err := kv.Settle(w.loginContext(name), &kvdpb.SettleRequest{Key: sampleKey, ClientId: req.Attempt.ClientId, Seq: 1, FirstRev: first.Revision})
		if err != nil {
			t.Errorf("settle: %v", err)
		}

		for _, e := range append(errs, settled.GetResult().GetError()) {
			if e.GetReason() != kvdpb.Reason_REASON_CONDITION_FAILED || e.Revision == 0 || (e.Revision != 1) != knows {
				t.Errorf("%s gets: %v", name, e)
			}
		}
	}
}
