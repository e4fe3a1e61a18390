package etcdapi

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/etcdpb"
)

// put puts a key, and returns its revision.
func (c *Conn) put(t *testing.T, key, value string) int64 {
	t.Helper()
	resp, err := c.KV.Put(t.Context(), &etcdpb.PutRequest{Key: []byte(key), Value: []byte(value)})
	if err != nil {
		t.Fatal(err)
	}
	return resp.Header.Revision
}

func (c *Conn) get(t *testing.T, req *etcdpb.RangeRequest) *etcdpb.RangeResponse {
	t.Helper()
	resp, err := c.KV.Range(t.Context(), req)
	if err != nil {
		t.Fatal(err)
	}
	return resp
}

// joinKeys returns the keys of a response in order, separated by spaces.
func joinKeys(resp *etcdpb.RangeResponse) string {
	var keys []string
	for _, kv := range resp.Kvs {
		keys = append(keys, string(kv.Key))
	}
	return strings.Join(keys, " ")
}

// wantError checks the code and the message of an error. etcd's clients recognize errors by them.
func wantError(t *testing.T, op string, err error, code codes.Code, text string) {
	t.Helper()
	if s := status.Convert(err); s.Code() != code || s.Message() != text {
		t.Errorf("%s: %v, want %v %s", op, err, code, text)
	}
}

// TestHeaderRevision: a header has the revision of the whole keyspace, no matter what is read. It is not below any earlier
// write, and all later writes are above it.
func TestHeaderRevision(t *testing.T) {
	n := Start(t, Options{})
	first := n.put(t, "a", "1")
	for i := range 20 {
		written := n.put(t, fmt.Sprint("key", i), "1")
		for name, req := range map[string]*etcdpb.RangeRequest{
			"a key that does not exist": {Key: []byte("/registry/pods")},
			"an empty range":            {Key: []byte("x"), RangeEnd: []byte("y")},
			"a range without keys":      {Key: []byte("y"), RangeEnd: []byte("x")},
			"a count":                   {Key: []byte("a"), RangeEnd: []byte("b"), CountOnly: true},
			"a key at a revision":       {Key: []byte("a"), Revision: first},
			"a range at a revision":     {Key: []byte("a"), RangeEnd: []byte("\x00"), Revision: first},
		} {
			rev := n.get(t, req).Header.Revision
			if rev < written {
				t.Errorf("%s was read at revision %d, after a write at %d", name, rev, written)
			}
			written = n.put(t, "a", "2")
			if written <= rev {
				t.Errorf("a write has revision %d, although %s was read at %d before", written, name, rev)
			}
		}
	}

	old := n.get(t, &etcdpb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("\x00"), Revision: first})
	if joinKeys(old) != "a" || string(old.Kvs[0].Value) != "1" || old.Count != 1 {
		t.Errorf("at its first revision, the keyspace has %v", old)
	}
}

// TestFutureRevision: a read at a future revision is rejected, and does not raise the revision of later writes.
func TestFutureRevision(t *testing.T) {
	n := Start(t, Options{})
	ahead := n.put(t, "a", "1") + 1<<40
	for _, end := range []string{"", "b"} {
		_, err := n.KV.Range(t.Context(), &etcdpb.RangeRequest{Key: []byte("a"), RangeEnd: []byte(end), Revision: ahead})
		wantError(t, "range in the future", err, codes.OutOfRange, "etcdserver: mvcc: required revision is a future revision")
	}
	if rev := n.put(t, "a", "2"); rev >= ahead {
		t.Errorf("after a read at the future revision %d, a write has revision %d", ahead, rev)
	}
}

// TestReadAtSeenRevision: clients can read at each revision that any response contained, even while other shards have
// higher revisions.
func TestReadAtSeenRevision(t *testing.T) {
	n := Start(t, Options{})
	n.put(t, "a", "1")
	c := n.Client(t)
	for i := range 20 { // enough keys to reach all shards
		if _, err := c.Put(t.Context(), fmt.Sprint("key", i), nil); err != nil {
			t.Fatal(err)
		}

		list, err := n.Cluster.MemberList(t.Context(), &etcdpb.MemberListRequest{})
		if err != nil {
			t.Fatal(err)
		}
		seen := list.Header.Revision
		for _, rev := range n.createConcurrently(t, fmt.Sprint("lock", i)) {
			seen = max(seen, rev)
		}

		got := n.get(t, &etcdpb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("b"), Revision: seen})
		if got.Count != 1 || got.Header.Revision < seen {
			t.Errorf("read at revision %d: %v", seen, got)
		}
		if rev := n.put(t, "a", "2"); rev <= seen {
			t.Errorf("after a read at revision %d, a write has revision %d", seen, rev)
		}
	}
}

// createConcurrently has several clients create the same key in nested transactions, and returns the revisions in their
// responses.
func (n *Node) createConcurrently(t *testing.T, key string) []int64 {
	t.Helper()
	create := &etcdpb.TxnRequest{Success: []*etcdpb.RequestOp{opTxn(&etcdpb.TxnRequest{
		Compare: []*etcdpb.Compare{ifCreated(key, 0)}, Success: []*etcdpb.RequestOp{opPut(key, "")},
	})}}
	seen := make([]int64, 4)
	var racing sync.WaitGroup
	for i := range seen {
		racing.Go(func() {
			resp, err := n.KV.Txn(t.Context(), create)
			if err != nil {
				t.Error(err)
				return
			}
			seen[i] = resp.Header.Revision
		})
	}
	racing.Wait()
	return seen
}

// TestRangePages: each page has the number of remaining keys, at the revision of the first page.
func TestRangePages(t *testing.T) {
	n := Start(t, Options{})
	for i := range 10 {
		n.put(t, fmt.Sprint("p/", i), "1")
	}

	req := &etcdpb.RangeRequest{Key: []byte("p/"), RangeEnd: []byte("p0"), Limit: 3}
	var pages []string
	for left := int64(10); ; left -= 3 {
		page := n.get(t, req)
		txn, err := n.KV.Txn(t.Context(), &etcdpb.TxnRequest{Success: []*etcdpb.RequestOp{{Request: &etcdpb.RequestOp_RequestRange{RequestRange: req}}}})
		same := txn.GetResponses()[0].GetResponseRange()
		if err != nil || joinKeys(same) != joinKeys(page) || same.More != page.More || (req.Revision > 0 && same.Count != page.Count) {
			t.Fatalf("a transaction reads the page as %v, %v; want %v", same, err, page)
		}
		if page.Count != left || page.More != (left > 3) {
			t.Fatalf("%d keys remain, but the page has the count %d, more: %t", left, page.Count, page.More)
		}

		pages = append(pages, joinKeys(page))
		if !page.More {
			break
		}
		if req.Revision == 0 {
			req.Revision = page.Header.Revision
		}
		req.Key = append(page.Kvs[2].Key, 0)
		n.put(t, fmt.Sprint("p/9", left), "later")
	}

	if got := strings.Join(pages, " "); got != "p/0 p/1 p/2 p/3 p/4 p/5 p/6 p/7 p/8 p/9" {
		t.Errorf("the pages have %s", got)
	}
}

// TestRangeStream: a streamed range comes in several messages. Only the last one has the header, the count and More.
func TestRangeStream(t *testing.T) {
	n := Start(t, Options{})
	const total = 2500
	for i := 0; i < total; i += 125 {
		var ops []*etcdpb.RequestOp
		for k := range 125 {
			ops = append(ops, opPut(fmt.Sprintf("s/%04d", i+k), "1"))
		}
		if _, err := n.KV.Txn(t.Context(), &etcdpb.TxnRequest{Success: ops}); err != nil {
			t.Fatal(err)
		}
	}
	written := n.put(t, "a", "1")

	for _, limit := range []int64{0, 2001, 1000, 3} {
		stream, err := n.KV.RangeStream(t.Context(), &etcdpb.RangeRequest{Key: []byte("s/"), RangeEnd: []byte("s0"), Limit: limit})
		if err != nil {
			t.Fatal(err)
		}
		want := int64(total)
		if limit > 0 {
			want = limit
		}

		var got int64
		var last *etcdpb.RangeResponse
		for {
			resp, err := stream.Recv()
			if errors.Is(err, io.EOF) {
				break
			}
			if err != nil {
				t.Fatal(err)
			}
			if last != nil && (last.Header != nil || last.Count != 0 || last.More) {
				t.Errorf("a message before the last one has %v, count %d, more: %t", last.Header, last.Count, last.More)
			}
			for _, kv := range resp.RangeResponse.Kvs {
				if string(kv.Key) != fmt.Sprintf("s/%04d", got) {
					t.Fatalf("key %d is %s", got, kv.Key)
				}
				got++
			}
			last = resp.RangeResponse
		}

		if got != want || last.Count != total || last.More != (limit > 0) || last.Header.GetRevision() < written {
			t.Errorf("limit %d: %d keys, and in the last message count %d, more: %t, %v", limit, got, last.Count, last.More, last.Header)
		}
	}

	stream, err := n.KV.RangeStream(t.Context(), &etcdpb.RangeRequest{Key: []byte("s/"), RangeEnd: []byte("s0"), SortOrder: etcdpb.RangeRequest_DESCEND})
	if err == nil {
		_, err = stream.Recv()
	}
	wantError(t, "sorted stream", err, codes.Unimplemented, "RangeStream does not support custom sort orders")
}

// TestCompact: Compact affects only its own keyspace.
func TestCompact(t *testing.T) {
	n := Start(t, Options{})
	first := n.put(t, "a", "1")
	second := n.put(t, "a", "2")

	const errCompacted = "etcdserver: mvcc: required revision has been compacted"
	_, err := n.KV.Compact(t.Context(), &etcdpb.CompactionRequest{Revision: -1})
	wantError(t, "compact below 0", err, codes.OutOfRange, errCompacted)
	for _, revision := range []int64{0, 1, second} { // etcd accepts 0 once, too
		if _, err := n.KV.Compact(t.Context(), &etcdpb.CompactionRequest{Revision: revision}); err != nil {
			t.Fatalf("compact to %d: %v", revision, err)
		}
	}

	_, err = n.KV.Compact(t.Context(), &etcdpb.CompactionRequest{Revision: second})
	wantError(t, "compact again", err, codes.OutOfRange, errCompacted)
	_, err = n.KV.Compact(t.Context(), &etcdpb.CompactionRequest{Revision: second + 1<<40})
	wantError(t, "compact the future", err, codes.OutOfRange, "etcdserver: mvcc: required revision is a future revision")
	_, err = n.KV.Range(t.Context(), &etcdpb.RangeRequest{Key: []byte("a"), Revision: first})
	wantError(t, "range at a compacted revision", err, codes.OutOfRange, errCompacted)
	old := &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestRange{RequestRange: &etcdpb.RangeRequest{Key: []byte("a"), Revision: first}}}
	_, err = n.KV.Txn(t.Context(), &etcdpb.TxnRequest{Success: []*etcdpb.RequestOp{old, opPut("b", "1")}})
	wantError(t, "transaction with a compacted revision", err, codes.OutOfRange, errCompacted)

	got := n.get(t, &etcdpb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("\x00"), Revision: second})
	if joinKeys(got) != "a" || string(got.Kvs[0].Value) != "2" {
		t.Errorf("at the compacted revision, the keyspace has %v", got)
	}
	if _, err := n.Client(t).Get(t.Context(), "neighbour", client.AtRevision(uint64(first))); !errors.Is(err, client.ErrNotFound) {
		t.Errorf("a key outside of the keyspace cannot be read at the old revision: %v", err)
	}
}

// TestLargeValues: a request may have up to 2 MiB, as in etcd, and previous values of that size are returned.
func TestLargeValues(t *testing.T) {
	n := Start(t, Options{})
	value := bytes.Repeat([]byte("v"), 2<<20-100)
	if _, err := n.KV.Put(t.Context(), &etcdpb.PutRequest{Key: []byte("large"), Value: value}); err != nil {
		t.Fatal(err)
	}

	txn := &etcdpb.TxnRequest{Success: []*etcdpb.RequestOp{opDelete("large", ""), opPut("other", string(value[:1<<20+1]))}}
	resp, err := n.KV.Txn(t.Context(), txn)
	if err != nil {
		t.Fatal(err)
	}
	if prev := resp.Responses[0].GetResponseDeleteRange().PrevKvs; len(prev) != 1 || !bytes.Equal(prev[0].Value, value) {
		t.Errorf("the previous value is missing: %d versions", len(prev))
	}
	if got := n.get(t, &etcdpb.RangeRequest{Key: []byte("other")}); len(got.Kvs) != 1 || len(got.Kvs[0].Value) != 1<<20+1 {
		t.Errorf("a value of a little more than 1 MiB is missing")
	}

	_, err = n.KV.Put(t.Context(), &etcdpb.PutRequest{Key: []byte("large"), Value: make([]byte, 2<<20)})
	wantError(t, "a request above 2 MiB", err, codes.InvalidArgument, "etcdserver: request is too large")
	if _, err := n.Client(t).Put(t.Context(), "outside", value[:1<<20+1]); !errors.Is(err, client.ErrValueTooLarge) {
		t.Errorf("a value of more than 1 MiB outside of keyspaces: %v", err)
	}
}

// TestManyPreviousValues: a delete returns all previous values, even if they exceed the response limit of a transaction in
// kvd's own API.
func TestManyPreviousValues(t *testing.T) {
	t.Parallel()
	n := Start(t, Options{})
	const total = 6
	for i := range total {
		if _, err := n.KV.Put(t.Context(), &etcdpb.PutRequest{Key: fmt.Append(nil, "l/", i), Value: bytes.Repeat([]byte("v"), 3<<19)}); err != nil {
			t.Fatal(err)
		}
	}

	read, err := n.KV.Txn(t.Context(), &etcdpb.TxnRequest{Success: []*etcdpb.RequestOp{opRange("l/", "l0")}})
	if err != nil {
		t.Fatal(err)
	}
	if got := read.Responses[0].GetResponseRange(); got.Count != total || len(got.Kvs) != total {
		t.Errorf("a transaction reads %d of %d keys, count %d", len(got.Kvs), total, got.Count)
	}

	deleted, err := n.KV.DeleteRange(t.Context(), &etcdpb.DeleteRangeRequest{Key: []byte("l/"), RangeEnd: []byte("l0"), PrevKv: true})
	if err != nil {
		t.Fatal(err)
	}
	if deleted.Deleted != total || len(deleted.PrevKvs) != total || len(deleted.PrevKvs[total-1].Value) != 3<<19 {
		t.Errorf("%d keys are deleted, but %d returned", deleted.Deleted, len(deleted.PrevKvs))
	}
}

// TestNoDistributedWrites: cross-shard transactions cannot write to a keyspace. They may be executed after writes with a
// higher revision, but in a keyspace, revisions must rise with each write.
func TestNoDistributedWrites(t *testing.T) {
	n := Start(t, Options{})
	c := n.Client(t)
	withOtherShards := func(ops ...client.Op) client.Txn {
		for i := range 20 { // enough keys to reach all shards
			ops = append(ops, client.OpPut(fmt.Sprint("key", i), nil))
		}
		return client.Txn{Then: ops}
	}

	const keyspaceKey = "{etcd/default/1}kx"
	for name, op := range map[string]client.Op{
		"put":               client.OpPut(keyspaceKey, nil, client.AllowReserved()),
		"delete":            client.OpDelete(keyspaceKey),
		"delete of a range": client.OpDeleteRange(client.Prefix("{etcd/default/1}k")),
	} {
		if _, err := c.Txn(t.Context(), withOtherShards(op)); !errors.Is(err, client.ErrInvalid) || !strings.Contains(err.Error(), "etcd") {
			t.Errorf("%s together with keys on other shards: %v", name, err)
		}
	}

	if _, err := c.Txn(t.Context(), withOtherShards(client.OpGet(keyspaceKey))); err != nil {
		t.Errorf("a read of the keyspace together with writes to other shards: %v", err)
	}
	if _, err := c.Txn(t.Context(), client.Txn{Then: []client.Op{client.OpPut(keyspaceKey, nil, client.AllowReserved())}}); err != nil {
		t.Errorf("a transaction on the keyspace's shard: %v", err)
	}
}
