package etcdapi

import (
	"fmt"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/proto/etcdpb"
)

func opPut(key, value string) *etcdpb.RequestOp {
	return &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestPut{RequestPut: &etcdpb.PutRequest{Key: []byte(key), Value: []byte(value)}}}
}

func opRange(key, end string) *etcdpb.RequestOp {
	return &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestRange{RequestRange: &etcdpb.RangeRequest{Key: []byte(key), RangeEnd: []byte(end)}}}
}

func opDelete(key, end string) *etcdpb.RequestOp {
	return &etcdpb.RequestOp{
		Request: &etcdpb.RequestOp_RequestDeleteRange{RequestDeleteRange: &etcdpb.DeleteRangeRequest{Key: []byte(key), RangeEnd: []byte(end), PrevKv: true}},
	}
}

func opTxn(t *etcdpb.TxnRequest) *etcdpb.RequestOp {
	return &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestTxn{RequestTxn: t}}
}

// ifCreated compares the create revision of a key, as etcd's locks do.
func ifCreated(key string, revision int64) *etcdpb.Compare {
	return &etcdpb.Compare{Key: []byte(key), Target: etcdpb.Compare_CREATE, TargetUnion: &etcdpb.Compare_CreateRevision{CreateRevision: revision}}
}

// TestTxn runs the transaction of etcd's locks, flat and nested, and checks its responses.
func TestTxn(t *testing.T) {
	n := Start(t, Options{})
	flat := &etcdpb.TxnRequest{
		Compare: []*etcdpb.Compare{ifCreated("lock/1", 0)},
		Success: []*etcdpb.RequestOp{opPut("lock/1", "me"), opRange("lock/", "lock0")},
		Failure: []*etcdpb.RequestOp{opRange("lock/1", ""), opRange("lock/", "lock0")},
	}
	nested := &etcdpb.TxnRequest{Success: []*etcdpb.RequestOp{opTxn(flat)}}

	for _, req := range []*etcdpb.TxnRequest{flat, nested} {
		var created int64
		for _, first := range []bool{true, false} {
			resp, err := n.KV.Txn(t.Context(), req)
			if err != nil {
				t.Fatal(err)
			}
			header := resp.Header.Revision
			if req == nested {
				resp = resp.Responses[0].GetResponseTxn()
			}

			if resp.Succeeded != first || len(resp.Responses) != 2 {
				t.Fatalf("the attempt to lock returned %[2]v, want success: %[1]t", first, resp)
			}
			if first {
				created = header
				if put := resp.Responses[0].GetResponsePut(); put == nil || put.Header.Revision != header {
					t.Errorf("a put has the response %v in a transaction at %d", put, header)
				}
			}
			got := resp.Responses[1].GetResponseRange()
			if got.Count != 1 || len(got.Kvs) != 1 || string(got.Kvs[0].Key) != "lock/1" || got.Kvs[0].CreateRevision != created || got.Kvs[0].ModRevision != created {
				t.Errorf("the lock that was created at %d reads as %v", created, got)
			}
		}

		deleted, err := n.KV.DeleteRange(t.Context(), &etcdpb.DeleteRangeRequest{Key: []byte("lock/"), RangeEnd: []byte("lock0"), PrevKv: true})
		if err != nil || deleted.Deleted != 1 || len(deleted.PrevKvs) != 1 || deleted.PrevKvs[0].ModRevision != created || deleted.Header.Revision <= created {
			t.Fatalf("the lock that was created at %d is deleted with %v, %v", created, deleted, err)
		}
	}
}

// TestTxnOfManyKeys: a nested transaction can write as many keys as its operations allow.
func TestTxnOfManyKeys(t *testing.T) {
	n := Start(t, Options{})
	const puts = 125 // the limit for each of three nested transactions
	outer := new(etcdpb.TxnRequest)
	for i := range 3 {
		inner := new(etcdpb.TxnRequest)
		for k := range puts {
			inner.Success = append(inner.Success, opPut(fmt.Sprintf("%d/%d", i, k), "v"))
		}
		outer.Success = append(outer.Success, opTxn(inner))
	}

	for range 2 { // first with new keys, then with existing ones
		if _, err := n.KV.Txn(t.Context(), outer); err != nil {
			t.Fatal(err)
		}
	}

	resp, err := n.KV.Range(t.Context(), &etcdpb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
	if err != nil || resp.Count != 3*puts {
		t.Fatalf("the keyspace has %d keys, %v", resp.GetCount(), err)
	}
	for _, kv := range resp.Kvs {
		if kv.Version != 2 {
			t.Errorf("%s was written %d times", kv.Key, kv.Version)
		}
	}
}

// TestTxnReadsOneKey: a transaction that only reads one key, as clientv3's STM sends them, has the same kind of response
// as any other.
func TestTxnReadsOneKey(t *testing.T) {
	n := Start(t, Options{})
	put, err := n.KV.Put(t.Context(), &etcdpb.PutRequest{Key: []byte("k"), Value: []byte("v")})
	if err != nil {
		t.Fatal(err)
	}
	for key, found := range map[string]int64{"k": 1, "none": 0} {
		resp, err := n.KV.Txn(t.Context(), &etcdpb.TxnRequest{Success: []*etcdpb.RequestOp{opRange(key, "")}})
		if err != nil || !resp.Succeeded || len(resp.Responses) != 1 || resp.Header.Revision < put.Header.Revision || resp.Header.ClusterId == 0 {
			t.Fatalf("a transaction that reads %s has the response %v, %v", key, resp, err)
		}
		got := resp.Responses[0].GetResponseRange()
		if got.Count != found || int64(len(got.Kvs)) != found || got.Header.Revision != resp.Header.Revision || got.Header.ClusterId != 0 {
			t.Errorf("%s reads as %v in a transaction at %d", key, got, resp.Header.Revision)
		}
	}
	if _, err := n.KV.Txn(t.Context(), &etcdpb.TxnRequest{Success: []*etcdpb.RequestOp{opRange("", "")}}); status.Code(err) != codes.InvalidArgument {
		t.Errorf("a read of no key has the response %v", err)
	}
}

// TestTxnRejected: invalid transactions are rejected with etcd's errors.
func TestTxnRejected(t *testing.T) {
	n := Start(t, Options{})
	txn := func(ops ...*etcdpb.RequestOp) *etcdpb.TxnRequest { return &etcdpb.TxnRequest{Success: ops} }
	for name, c := range map[string]struct {
		req  *etcdpb.TxnRequest
		want string
	}{
		"key twice":          {txn(opPut("a", "1"), opPut("a", "2")), "etcdserver: duplicate key given in txn request"},
		"put and deleted":    {txn(opPut("b", "1"), opDelete("a", "c")), "etcdserver: duplicate key given in txn request"},
		"to the end":         {txn(opDelete("a", "\x00"), opPut("b", "1")), "etcdserver: duplicate key given in txn request"},
		"nested and beside":  {txn(opTxn(txn(opPut("a", "1"))), opPut("a", "2")), "etcdserver: duplicate key given in txn request"},
		"in two nested ones": {txn(opTxn(txn(opPut("a", "1"))), opTxn(txn(opPut("a", "2")))), "etcdserver: duplicate key given in txn request"},
		"no key":             {txn(opPut("", "1")), "etcdserver: key is not provided"},
		"no operation":       {txn(&etcdpb.RequestOp{}), "etcdserver: key not found"},
		"too many":           {txn(make([]*etcdpb.RequestOp, 129)...), "etcdserver: too many operations in txn request"},
		"value and ignored value": {txn(&etcdpb.RequestOp{
			Request: &etcdpb.RequestOp_RequestPut{RequestPut: &etcdpb.PutRequest{Key: []byte("a"), Value: []byte("1"), IgnoreValue: true}},
		}),
			"etcdserver: value is provided"},
		"ignored value without the key": {txn(&etcdpb.RequestOp{
			Request: &etcdpb.RequestOp_RequestPut{RequestPut: &etcdpb.PutRequest{Key: []byte("a"), IgnoreValue: true}},
		}),
			"etcdserver: key not found"},
	} {
		for i, op := range c.req.Success {
			if op == nil {
				c.req.Success[i] = opRange("a", "")
			}
		}
		_, err := n.KV.Txn(t.Context(), c.req)
		if s := status.Convert(err); s.Code() != codes.InvalidArgument || s.Message() != c.want {
			t.Errorf("%s: %v, want %s", name, err, c.want)
		}
	}

	inBothBranches := &etcdpb.TxnRequest{
		Success: []*etcdpb.RequestOp{opTxn(&etcdpb.TxnRequest{Success: []*etcdpb.RequestOp{opPut("a", "1")}, Failure: []*etcdpb.RequestOp{opPut("a", "2")}})},
	}
	if _, err := n.KV.Txn(t.Context(), inBothBranches); err != nil {
		t.Errorf("a key that both branches of a transaction put: %v", err)
	}
}
