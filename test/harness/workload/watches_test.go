package workload

import (
	"testing"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/history"
)

// TestCheckState: checkState accepts the keys that were written before a watch began, and finds missing, old and
// unknown ones.
func TestCheckState(t *testing.T) {
	put := func(key, value string, rev uint64) history.Op {
		return history.Op{Kind: history.Put, Key: key, Value: value, Revision: rev}
	}
	written := map[uint64][]history.Op{
		5: {put("{t}a", "1", 5)}, 6: {put("{t}b", "2", 6)},
		7: {{Kind: history.Delete, Key: "{t}c", Found: true, Revision: 7}}, 30: {put("{t}a", "3", 30)},
	}
	unknown := map[string][]history.Op{"{t}u": {put("{t}u", "9", 0)}}
	kv := func(key, value string, rev uint64) client.KeyValue {
		return client.KeyValue{Key: key, Value: []byte(value), ModRevision: rev}
	}
	a, b := kv("{t}a", "1", 5), kv("{t}b", "2", 6)

	for _, c := range []struct {
		name    string
		wantErr bool
		state   []client.KeyValue
	}{
		{"all keys", false, []client.KeyValue{a, b}},
		{"with a write of unknown outcome", false, []client.KeyValue{a, b, kv("{t}u", "9", 8)}},
		{"no keys", true, nil},
		{"a missing key", true, []client.KeyValue{a}},
		{"another value", true, []client.KeyValue{a, kv("{t}b", "1", 6)}},
		{"an old version", true, []client.KeyValue{a, kv("{t}b", "1", 4)}},
		{"a key that no client wrote", true, []client.KeyValue{a, b, kv("{t}d", "1", 9)}},
		{"a deleted key", true, []client.KeyValue{a, b, kv("{t}c", "1", 6)}},
		{"a later version", true, []client.KeyValue{kv("{t}a", "3", 30), b}},
		{"a key outside of the watch", true, []client.KeyValue{a, b, kv("x", "", 3)}},
	} {
		s := watchedSpan{prefix: "{t}", afterRevision: 20, upToRevision: 40, initialKeys: map[string]client.KeyValue{}}
		for _, kv := range c.state {
			s.initialKeys[kv.Key] = kv
		}
		if err := s.checkState(written, unknown); (err != nil) != c.wantErr {
			t.Errorf("%s: %v", c.name, err)
		}
	}
}
