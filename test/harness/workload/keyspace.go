package workload

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/test/harness/etcdclient"
	"github.com/kvd-io/kvd/test/harness/history"
)

// Keyspace runs etcd clients that read, write, compare-and-swap and watch a few keys. If a node fails, a client fails over
// to the next one. All responses and events have revisions, so Check can order them.
type Keyspace struct {
	Recorder    *history.Recorder // records how calls end
	Bursts      *Registers        // these clients work in the same bursts
	CallTimeout time.Duration

	endRevision atomic.Int64 // revision at which the watches end; 0: not known yet

	mu            sync.Mutex // guards the fields below
	calls         []*etcdCall
	seenRevisions []seenRevision // by watches
	spans         []*etcdSpan
}

const (
	keyspaceWorkName = "etcd"
	// keyspaceKeys is the number of keys.
	keyspaceKeys = 4
	// The keys are between keyspacePrefix and keyspaceEnd.
	keyspacePrefix, keyspaceEnd = "register/", "register0"
	// lastKey is written after all other writes.
	lastKey = "last"
)

// etcdVersion is a version of a key, with the fields of the etcd API. A deleted or missing key has version 0.
type etcdVersion struct {
	key, value            string
	created, mod, version int64
}

func etcdVersions(kvs []*etcdpb.KeyValue) (versions []etcdVersion) {
	for _, kv := range kvs {
		versions = append(versions, etcdVersion{string(kv.Key), string(kv.Value), kv.CreateRevision, kv.ModRevision, kv.Version})
	}
	return versions
}

// etcdCall is a client's request and its response.
type etcdCall struct {
	client            int
	calledAt, endedAt time.Duration // a write without a response may be executed after endedAt
	kind              history.Kind  // a Range reads all keys, and a Put or Delete writes one or two keys
	keys              []string
	value             string // the new value of all keys
	conditional       bool   // write only if the first key has the revision expectedRevision; 0: if it does not exist
	expectedRevision  int64
	nested            bool // the transaction is inside another one, which the gateway executes in another way

	revision int64         // the response's revision, or 0 without a response
	rejected bool          // not executed, because the key had another revision
	deleted  int64         // number of deleted keys
	versions []etcdVersion // the keys that were read, or that had another revision
}

// isWrite reports whether the call is a write.
func (c *etcdCall) isWrite() bool { return c.kind == history.Put || c.kind == history.Delete }

// executedWrite reports whether the call has certainly changed a key.
func (c *etcdCall) executedWrite() bool {
	return c.revision != 0 && !c.rejected && (c.kind == history.Put || c.deleted > 0)
}

// readKeys returns the keys whose versions are in the response to a read or a rejected write.
func (c *etcdCall) readKeys() (keys []string) {
	if c.kind != history.Range {
		return c.keys[:1]
	}
	for i := range keyspaceKeys {
		keys = append(keys, fmt.Sprint(keyspacePrefix, i))
	}
	return keys
}

func (c *etcdCall) String() string {
	s := fmt.Sprintf("[%v %v] client %d: %v %v %q", c.calledAt, c.endedAt, c.client, c.kind, c.keys, c.value)
	if c.conditional {
		s += fmt.Sprintf(" if %d", c.expectedRevision)
	}
	switch {
	case c.revision == 0:
		return s + ": unknown"
	case c.rejected:
		s += ": refused"
	}
	return s + fmt.Sprintf(" at revision %d: %v", c.revision, c.versions)
}

// Run is the work of one client until ctx ends. It has a connection to each node.
func (w *Keyspace) Run(ctx context.Context, nodes []*etcdclient.Conn, number int, rng *rand.Rand) {
	seen := make(map[string]int64) // revisions of the keys, as last seen
	for n, node := 0, number; ; n++ {
		c := randomEtcdCall(rng, seen)
		c.client = number
		if c.kind == history.Put {
			c.value = fmt.Sprintf("%d-%d", number, n)
		}
		if err := w.makeCall(ctx, nodes[node%len(nodes)], c); err != nil {
			node++
		}
		c.updateSeen(seen)
		if !w.Bursts.awaitNextCall(ctx, rng) {
			return
		}
	}
}

func randomEtcdCall(rng *rand.Rand, seen map[string]int64) *etcdCall {
	first := rng.IntN(keyspaceKeys)
	key := func(i int) string { return fmt.Sprint(keyspacePrefix, i%keyspaceKeys) }
	c := &etcdCall{keys: []string{key(first)}}
	switch p := rng.IntN(20); {
	case p < 4:
		c.kind = history.Get
	case p < 7:
		c.kind = history.Range
	case p < 18:
		c.kind, c.conditional = history.Put, p < 15
	default:
		c.kind, c.conditional = history.Delete, p < 19
	}

	if c.conditional {
		c.expectedRevision, c.nested = seen[c.keys[0]], rng.IntN(3) == 0
		if rng.IntN(2) == 0 {
			c.keys = append(c.keys, key(first+1))
		}
	}
	return c
}

// updateSeen stores the revisions that a call has returned.
func (c *etcdCall) updateSeen(seen map[string]int64) {
	switch {
	case c.revision == 0:
		return
	case c.isWrite() && !c.rejected:
		for _, key := range c.keys {
			seen[key] = c.revision
			if c.kind == history.Delete {
				seen[key] = 0
			}
		}
		return
	case c.kind == history.Range:
		clear(seen)
	default:
		seen[c.keys[0]] = 0
	}

	for _, v := range c.versions {
		seen[v.key] = v.mod
	}
}

// makeCall makes a call and records it.
func (w *Keyspace) makeCall(ctx context.Context, node *etcdclient.Conn, c *etcdCall) error {
	ctx, cancel := context.WithTimeout(ctx, w.CallTimeout)
	defer cancel()
	c.calledAt = w.Recorder.Elapsed()
	err := c.send(ctx, node.KV)
	c.endedAt = w.Recorder.Elapsed()
	w.Recorder.RecordCall(keyspaceWorkName, c.client, c.recorderCall(), toClientError(err))
	if err == nil || c.isWrite() {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.calls = append(w.calls, c)
	}
	return err
}

// recorderCall returns the kind of the call for the recorder.
func (c *etcdCall) recorderCall() history.Call {
	switch {
	case c.kind == history.Get:
		return history.CallGet
	case c.kind == history.Range:
		return history.CallRange
	case c.kind == history.Delete:
		return history.CallDelete
	case c.conditional:
		return history.CallConditionalPut
	default:
		return history.CallPut
	}
}

// toClientError returns err as an error of kvd's own client if faults can cause it, and else unchanged.
func toClientError(err error) error {
	switch status.Code(err) {
	case codes.Unavailable, codes.DeadlineExceeded, codes.Canceled, codes.ResourceExhausted:
		return fmt.Errorf("%w: %w", client.ErrUnavailable, err)
	default:
		return err
	}
}

func (c *etcdCall) send(ctx context.Context, kv etcdpb.KVClient) error {
	key := []byte(c.keys[0])
	var head *etcdpb.ResponseHeader
	var err error

	switch {
	case !c.isWrite():
		req := &etcdpb.RangeRequest{Key: key}
		if c.kind == history.Range {
			req.Key, req.RangeEnd = []byte(keyspacePrefix), []byte(keyspaceEnd)
		}
		var resp *etcdpb.RangeResponse
		resp, err = kv.Range(ctx, req)
		head, c.versions = resp.GetHeader(), etcdVersions(resp.GetKvs())

	case c.conditional:
		req := c.txn()
		if c.nested {
			req = &etcdpb.TxnRequest{Success: []*etcdpb.RequestOp{{Request: &etcdpb.RequestOp_RequestTxn{RequestTxn: req}}}}
		}
		var resp *etcdpb.TxnResponse
		resp, err = kv.Txn(ctx, req)
		head = resp.GetHeader()
		if err == nil && c.nested {
			resp = resp.Responses[0].GetResponseTxn()
		}
		c.rejected = err == nil && !resp.Succeeded
		if c.rejected {
			c.versions = etcdVersions(resp.Responses[0].GetResponseRange().GetKvs())
		}
		for _, r := range resp.GetResponses() {
			c.deleted += r.GetResponseDeleteRange().GetDeleted()
		}

	case c.kind == history.Put:
		var resp *etcdpb.PutResponse
		resp, err = kv.Put(ctx, &etcdpb.PutRequest{Key: key, Value: []byte(c.value)})
		head = resp.GetHeader()

	default:
		var resp *etcdpb.DeleteRangeResponse
		resp, err = kv.DeleteRange(ctx, &etcdpb.DeleteRangeRequest{Key: key})
		head, c.deleted = resp.GetHeader(), resp.GetDeleted()
	}

	c.revision = head.GetRevision()
	return err
}

// txn returns a transaction that writes the keys if the first key has the revision c.expectedRevision. Otherwise, the
// transaction reads the first key.
func (c *etcdCall) txn() *etcdpb.TxnRequest {
	req := &etcdpb.TxnRequest{
		Compare: []*etcdpb.Compare{{
			Key:         []byte(c.keys[0]),
			Target:      etcdpb.Compare_MOD,
			Result:      etcdpb.Compare_EQUAL,
			TargetUnion: &etcdpb.Compare_ModRevision{ModRevision: c.expectedRevision},
		}},
		Failure: []*etcdpb.RequestOp{{Request: &etcdpb.RequestOp_RequestRange{RequestRange: &etcdpb.RangeRequest{Key: []byte(c.keys[0])}}}},
	}
	for _, key := range c.keys {
		op := &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestPut{RequestPut: &etcdpb.PutRequest{Key: []byte(key), Value: []byte(c.value)}}}
		if c.kind == history.Delete {
			op.Request = &etcdpb.RequestOp_RequestDeleteRange{RequestDeleteRange: &etcdpb.DeleteRangeRequest{Key: []byte(key)}}
		}
		req.Success = append(req.Success, op)
	}
	return req
}

// Finish reads all keys once more, and writes lastKey, at which the watches end.
func (w *Keyspace) Finish(ctx context.Context, nodes []*etcdclient.Conn) error {
	var err error
	for node := 0; ctx.Err() == nil; node++ {
		kv := nodes[node%len(nodes)].KV
		read := &etcdCall{client: -1, kind: history.Range, keys: []string{keyspacePrefix}}
		var last *etcdpb.PutResponse
		err = w.makeCall(ctx, nodes[node%len(nodes)], read)
		if err == nil {
			last, err = kv.Put(ctx, &etcdpb.PutRequest{Key: []byte(lastKey)})
		}
		if err == nil {
			w.endRevision.Store(last.Header.Revision)
			return nil
		}
		time.Sleep(retryPause)
	}
	return fmt.Errorf("last calls of etcd's clients: %w", errors.Join(ctx.Err(), err))
}

// String returns all calls and all events.
func (w *Keyspace) String() string {
	w.mu.Lock()
	defer w.mu.Unlock()
	var b strings.Builder
	for _, c := range w.calls {
		fmt.Fprintln(&b, c)
	}
	for _, s := range w.spans {
		fmt.Fprintln(&b, s)
		for _, v := range s.events {
			fmt.Fprintf(&b, "  %+v\n", v)
		}
	}
	return b.String()
}

// Summary returns the number of calls and events.
func (w *Keyspace) Summary() string {
	w.mu.Lock()
	defer w.mu.Unlock()
	events := 0
	for _, s := range w.spans {
		events += len(s.events)
	}
	return fmt.Sprintf("%d calls of etcd's clients, and %d events in %d of their watches", len(w.calls), events, len(w.spans))
}
