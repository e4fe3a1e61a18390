package history

import (
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
)

// State is all keys at one point in time, in their order, as in a backup.
type State struct {
	ClientID             int // number of a client that makes no other calls
	KVs                  []client.KeyValue
	Revision             uint64
	CalledAt, ReturnedAt time.Duration // the instant is between these times
}

// WithPrefix returns the keys with a prefix.
func (s *State) WithPrefix(prefix string) (kvs []client.KeyValue) {
	for _, kv := range s.KVs {
		if strings.HasPrefix(kv.Key, prefix) {
			kvs = append(kvs, kv)
		}
	}
	return kvs
}

// RecordState records a state as a range over each of the tags, and as one transaction that reads the lists.
func (r *Recorder) RecordState(s State, tags, lists []string) {
	var ops []Op
	for _, tag := range tags {
		op := Op{ClientID: s.ClientID, Kind: Range, Key: tag, CalledAt: s.CalledAt, ReturnedAt: s.ReturnedAt}
		for _, kv := range s.WithPrefix(tag) {
			op.Pairs = append(op.Pairs, Pair{kv.Key, string(kv.Value), kv.ModRevision})
		}
		ops = append(ops, op)
	}

	x := Txn{ClientID: s.ClientID, Revision: s.Revision, CalledAt: s.CalledAt, ReturnedAt: s.ReturnedAt}
	for _, key := range lists {
		step := MicroOp{Kind: Read, Key: key}
		for _, kv := range s.WithPrefix(key) {
			if kv.Key == key {
				step.List = parseList(string(kv.Value))
			}
		}
		x.Ops = append(x.Ops, step)
	}

	r.mu.Lock()
	defer r.mu.Unlock()
	r.ops = append(r.ops, ops...)
	r.txns = append(r.txns, x)
}
