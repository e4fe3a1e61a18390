package etcdapi

import (
	"bytes"
	"cmp"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// keyspace maps each key to the version that etcd would return for it.
type keyspace map[string]*etcdpb.KeyValue

// TestRandomCallsMatchModel: random requests get the same responses as from a small model of etcd.
func TestRandomCallsMatchModel(t *testing.T) {
	t.Parallel()
	n := Start(t, Options{})
	m := &model{Rand: seeded.Rand(t), currentKeys: keyspace{}, pastKeys: map[int64]keyspace{}}
	const calls = 1500
	for i := range calls {
		var req, got, want proto.Message
		var err error
		switch m.IntN(6) {
		case 0:
			r := m.randomRange(true)
			req = r
			var resp *etcdpb.RangeResponse
			resp, err = n.KV.Range(t.Context(), r)
			if err == nil {
				got, want = resp, m.expectRange(m.currentKeys, r, m.checkedRevision(t, resp.Header))
			}

		case 1:
			r := m.randomPut(m.randomKey())
			req = r
			var resp *etcdpb.PutResponse
			resp, err = n.KV.Put(t.Context(), r)
			if err == nil {
				got, want = resp, m.expectPut(r, m.checkedRevision(t, resp.Header))
			}

		case 2:
			r := m.randomDelete(nil)
			req = r
			var resp *etcdpb.DeleteRangeResponse
			resp, err = n.KV.DeleteRange(t.Context(), r)
			if err == nil {
				got, want = resp, m.expectDelete(r, m.checkedRevision(t, resp.Header))
			}

		default:
			puts := m.randomKeys()
			r := m.randomTxn(m.IntN(3), puts, puts)
			req = r
			var resp *etcdpb.TxnResponse
			resp, err = n.KV.Txn(t.Context(), r)
			if err == nil {
				got, want = resp, m.expectTxn(maps.Clone(m.currentKeys), r, m.checkedRevision(t, resp.Header))
			}
		}
		if err != nil {
			t.Fatalf("call %d: %v: %v", i, req, err)
		}

		clearIDs(got)
		if !proto.Equal(got, want) {
			t.Fatalf("call %d: %v\nhas the response %v\nwant %v\nwith the keys %v", i, req, got, want, m.pastKeys[m.lastRevision])
		}
		m.pastKeys[m.lastRevision] = maps.Clone(m.currentKeys)
		m.revisions = append(m.revisions, m.lastRevision)
	}
}

// clearIDs removes everything but the revision from the header of a response.
func clearIDs(resp proto.Message) {
	if r, ok := resp.(interface{ GetHeader() *etcdpb.ResponseHeader }); ok {
		h := r.GetHeader()
		h.ClusterId = 0
		h.MemberId = 0
		h.RaftTerm = 0
	}
}

// model chooses random requests, and responds to them as etcd would.
type model struct {
	*rand.Rand
	currentKeys  keyspace
	pastKeys     map[int64]keyspace
	revisions    []int64 // revisions in past, ascending
	lastRevision int64
}

// checkedRevision returns the revision of a response, which must not be below the previous one.
func (m *model) checkedRevision(t *testing.T, h *etcdpb.ResponseHeader) int64 {
	t.Helper()
	if h.GetRevision() < m.lastRevision {
		t.Fatalf("a response has the revision %d after %d", h.GetRevision(), m.lastRevision)
	}
	m.lastRevision = h.GetRevision()
	return m.lastRevision
}

const alphabet = "abcdefgh"

func (m *model) randomKey() string { return string(alphabet[m.IntN(len(alphabet))]) }

// randomKeys returns up to three random keys.
func (m *model) randomKeys() []string {
	var keys []string
	for _, i := range m.Perm(len(alphabet))[:m.IntN(4)] {
		keys = append(keys, alphabet[i:i+1])
	}
	return keys
}

// randomBounds returns the bounds of a random range. An empty end means a single key.
func (m *model) randomBounds() (key, end []byte) {
	key = []byte(m.randomKey())
	switch m.IntN(4) {
	case 0:
		end = []byte{0}
	case 1:
		end = []byte(m.randomKey())
	case 2:
		end = []byte{key[0] + byte(m.IntN(4)) + 1}
	}
	return key, end
}

func (m *model) randomRevision() int64 {
	if len(m.revisions) == 0 || m.IntN(2) == 0 {
		return 0
	}
	return m.revisions[m.IntN(len(m.revisions))]
}

// randomRange returns a random range. If old is set, it may be at an earlier revision.
func (m *model) randomRange(old bool) *etcdpb.RangeRequest {
	r := &etcdpb.RangeRequest{Limit: int64(max(0, m.IntN(8)-3)), KeysOnly: m.IntN(4) == 0, CountOnly: m.IntN(8) == 0}
	r.Key, r.RangeEnd = m.randomBounds()
	if old && m.IntN(2) == 0 {
		r.Revision = m.randomRevision()
	}
	if m.IntN(3) == 0 {
		r.SortOrder, r.SortTarget = etcdpb.RangeRequest_SortOrder(m.IntN(3)), etcdpb.RangeRequest_SortTarget(m.IntN(5))
	}
	if m.IntN(3) == 0 {
		r.MinModRevision, r.MaxCreateRevision = m.randomRevision(), m.randomRevision()
	}
	if m.IntN(6) == 0 {
		r.MaxModRevision, r.MinCreateRevision = m.randomRevision(), m.randomRevision()
	}
	return r
}

func (m *model) randomPut(key string) *etcdpb.PutRequest {
	r := &etcdpb.PutRequest{Key: []byte(key), Value: []byte(m.randomKey()), PrevKv: m.IntN(2) == 0}
	if m.currentKeys[key] != nil && m.IntN(4) == 0 {
		r.Value, r.IgnoreValue = nil, true
	}
	r.IgnoreLease = m.currentKeys[key] != nil && m.IntN(4) == 0
	return r
}

// randomDelete returns a random delete that contains none of the given keys.
func (m *model) randomDelete(without []string) *etcdpb.DeleteRangeRequest {
	for {
		r := &etcdpb.DeleteRangeRequest{PrevKv: m.IntN(2) == 0}
		r.Key, r.RangeEnd = m.randomBounds()
		if !slices.ContainsFunc(without, func(key string) bool { return rangeContains(r.Key, r.RangeEnd, key) }) {
			return r
		}
	}
}

// randomTxn returns a random transaction that puts some keys, once each. It deletes none of the keys that the outermost
// transaction puts. depth is how many levels of transactions may be nested in it.
func (m *model) randomTxn(depth int, puts, outerPuts []string) *etcdpb.TxnRequest {
	r := &etcdpb.TxnRequest{}
	for range m.IntN(3) {
		c := &etcdpb.Compare{Result: etcdpb.Compare_CompareResult(m.IntN(4)), Target: etcdpb.Compare_CompareTarget(m.IntN(4))}
		c.Key, c.RangeEnd = m.randomBounds()
		if m.IntN(2) == 0 {
			c.RangeEnd = nil
		}
		switch c.Target {
		case etcdpb.Compare_VERSION:
			c.TargetUnion = &etcdpb.Compare_Version{Version: int64(m.IntN(4)) - 1}
		case etcdpb.Compare_CREATE:
			c.TargetUnion = &etcdpb.Compare_CreateRevision{CreateRevision: m.randomRevision()}
		case etcdpb.Compare_MOD:
			c.TargetUnion = &etcdpb.Compare_ModRevision{ModRevision: m.randomRevision()}
		default:
			c.TargetUnion = &etcdpb.Compare_Value{Value: []byte(m.randomKey())}
		}
		r.Compare = append(r.Compare, c)
	}

	for _, branch := range []*[]*etcdpb.RequestOp{&r.Success, &r.Failure} {
		left := slices.Clone(puts)
		for range m.IntN(5) {
			switch kind := m.IntN(6); {
			case kind < 2 && len(left) > 0:
				*branch = append(*branch, &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestPut{RequestPut: m.randomPut(left[0])}})
				left = left[1:]
			case kind == 2:
				*branch = append(*branch, &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestDeleteRange{RequestDeleteRange: m.randomDelete(outerPuts)}})
			case kind == 3 && depth > 0:
				*branch = append(*branch, opTxn(m.randomTxn(depth-1, left, outerPuts)))
				left = nil
			default:
				*branch = append(*branch, &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestRange{RequestRange: m.randomRange(depth > 1)}})
			}
		}
	}
	return r
}

func rangeContains(from, end []byte, key string) bool {
	switch {
	case len(end) == 0:
		return key == string(from)
	case string(end) == "\x00":
		return key >= string(from)
	default:
		return key >= string(from) && key < string(end)
	}
}

// keysInRange returns the keys of a range in order.
func (s keyspace) keysInRange(key, end []byte) (kvs []*etcdpb.KeyValue) {
	for _, k := range slices.Sorted(maps.Keys(s)) {
		if rangeContains(key, end, k) {
			kvs = append(kvs, proto.Clone(s[k]).(*etcdpb.KeyValue))
		}
	}
	return kvs
}

func (m *model) expectRange(now keyspace, r *etcdpb.RangeRequest, revision int64) *etcdpb.RangeResponse {
	resp := &etcdpb.RangeResponse{Header: &etcdpb.ResponseHeader{Revision: revision}}
	if r.Revision != 0 {
		now = m.pastKeys[r.Revision]
	}
	kvs := now.keysInRange(r.Key, r.RangeEnd)
	resp.Count = int64(len(kvs))
	if r.CountOnly {
		return resp
	}

	for _, kv := range kvs {
		if (r.MinModRevision == 0 || kv.ModRevision >= r.MinModRevision) && (r.MaxModRevision == 0 || kv.ModRevision <= r.MaxModRevision) &&
			(r.MinCreateRevision == 0 || kv.CreateRevision >= r.MinCreateRevision) && (r.MaxCreateRevision == 0 || kv.CreateRevision <= r.MaxCreateRevision) {
			resp.Kvs = append(resp.Kvs, kv)
		}
	}

	order := map[etcdpb.RangeRequest_SortTarget]func(a, b *etcdpb.KeyValue) int{
		etcdpb.RangeRequest_KEY:     func(a, b *etcdpb.KeyValue) int { return bytes.Compare(a.Key, b.Key) },
		etcdpb.RangeRequest_VERSION: func(a, b *etcdpb.KeyValue) int { return cmp.Compare(a.Version, b.Version) },
		etcdpb.RangeRequest_CREATE:  func(a, b *etcdpb.KeyValue) int { return cmp.Compare(a.CreateRevision, b.CreateRevision) },
		etcdpb.RangeRequest_MOD:     func(a, b *etcdpb.KeyValue) int { return cmp.Compare(a.ModRevision, b.ModRevision) },
		etcdpb.RangeRequest_VALUE:   func(a, b *etcdpb.KeyValue) int { return bytes.Compare(a.Value, b.Value) },
	}[r.SortTarget]
	slices.SortStableFunc(resp.Kvs, func(a, b *etcdpb.KeyValue) int {
		if r.SortOrder == etcdpb.RangeRequest_DESCEND {
			return order(b, a)
		}
		return order(a, b)
	})

	if r.Limit > 0 && len(resp.Kvs) > int(r.Limit) {
		resp.Kvs, resp.More = resp.Kvs[:r.Limit], true
	}
	for _, kv := range resp.Kvs {
		if r.KeysOnly {
			kv.Value = nil
		}
	}
	return resp
}

func (m *model) expectPut(r *etcdpb.PutRequest, revision int64) *etcdpb.PutResponse {
	resp := &etcdpb.PutResponse{Header: &etcdpb.ResponseHeader{Revision: revision}}
	kv := &etcdpb.KeyValue{Key: r.Key, Value: r.Value, CreateRevision: revision, ModRevision: revision, Version: 1}
	if prev := m.currentKeys[string(r.Key)]; prev != nil {
		kv.CreateRevision, kv.Version = prev.CreateRevision, prev.Version+1
		if r.IgnoreValue {
			kv.Value = prev.Value
		}
		if r.PrevKv {
			resp.PrevKv = prev
		}
	}
	m.currentKeys[string(r.Key)] = kv
	return resp
}

func (m *model) expectDelete(r *etcdpb.DeleteRangeRequest, revision int64) *etcdpb.DeleteRangeResponse {
	kvs := m.currentKeys.keysInRange(r.Key, r.RangeEnd)
	for _, kv := range kvs {
		delete(m.currentKeys, string(kv.Key))
	}
	resp := &etcdpb.DeleteRangeResponse{Header: &etcdpb.ResponseHeader{Revision: revision}, Deleted: int64(len(kvs))}
	if r.PrevKv {
		resp.PrevKvs = kvs
	}
	return resp
}

// expectTxn returns the expected response to a transaction. Comparisons in nested transactions use the keys as they were
// before the outermost transaction.
func (m *model) expectTxn(before keyspace, r *etcdpb.TxnRequest, revision int64) *etcdpb.TxnResponse {
	resp := &etcdpb.TxnResponse{Header: &etcdpb.ResponseHeader{Revision: revision}, Succeeded: true}
	ops := r.Success
	for _, c := range r.Compare {
		kvs := before.keysInRange(c.Key, c.RangeEnd)
		if len(kvs) == 0 && c.Target != etcdpb.Compare_VALUE {
			kvs = append(kvs, new(etcdpb.KeyValue))
		}
		if len(kvs) == 0 || slices.ContainsFunc(kvs, func(kv *etcdpb.KeyValue) bool { return !isCompareTrue(c, kv) }) {
			resp.Succeeded, ops = false, r.Failure
		}
	}

	for _, op := range ops {
		out := new(etcdpb.ResponseOp)
		switch o := op.Request.(type) {
		case *etcdpb.RequestOp_RequestRange:
			out.Response = &etcdpb.ResponseOp_ResponseRange{ResponseRange: m.expectRange(m.currentKeys, o.RequestRange, revision)}
		case *etcdpb.RequestOp_RequestPut:
			out.Response = &etcdpb.ResponseOp_ResponsePut{ResponsePut: m.expectPut(o.RequestPut, revision)}
		case *etcdpb.RequestOp_RequestDeleteRange:
			out.Response = &etcdpb.ResponseOp_ResponseDeleteRange{ResponseDeleteRange: m.expectDelete(o.RequestDeleteRange, revision)}
		case *etcdpb.RequestOp_RequestTxn:
			out.Response = &etcdpb.ResponseOp_ResponseTxn{ResponseTxn: m.expectTxn(before, o.RequestTxn, revision)}
		}
		resp.Responses = append(resp.Responses, out)
	}
	return resp
}

func isCompareTrue(c *etcdpb.Compare, kv *etcdpb.KeyValue) bool {
	order := map[etcdpb.Compare_CompareTarget]int{
		etcdpb.Compare_VERSION: cmp.Compare(kv.Version, c.GetVersion()),
		etcdpb.Compare_CREATE:  cmp.Compare(kv.CreateRevision, c.GetCreateRevision()),
		etcdpb.Compare_MOD:     cmp.Compare(kv.ModRevision, c.GetModRevision()),
		etcdpb.Compare_VALUE:   bytes.Compare(kv.Value, c.GetValue()),
	}[c.Target]
	return map[etcdpb.Compare_CompareResult]bool{
		etcdpb.Compare_EQUAL: order == 0, etcdpb.Compare_NOT_EQUAL: order != 0,
		etcdpb.Compare_LESS: order < 0, etcdpb.Compare_GREATER: order > 0,
	}[c.Result]
}
