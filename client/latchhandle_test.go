package client

import (
	"errors"
	"maps"
	"slices"
	"testing"
)

// FuzzLatchHandle: any text is either rejected as invalid, or names a latch that survives a round trip.
func FuzzLatchHandle(f *testing.F) {
	for _, seed := range []LatchHandle{"", "!", "AAAA", "AAAAAAAAAAAA", newLatchHandle(7, nil), newLatchHandle(1<<63, []uint32{1, 4096, 1})} {
		f.Add(string(seed))
	}
	f.Fuzz(func(t *testing.T, text string) {
		id, shards, err := LatchHandle(text).parse()
		if errors.Is(err, ErrInvalid) {
			return
		}
		gotID, gotShards, err := newLatchHandle(id, slices.Collect(maps.Keys(shards))).parse()
		if err != nil || gotID != id || !maps.Equal(gotShards, shards) {
			t.Errorf("got %d on %v (%v), want %d on %v", gotID, gotShards, err, id, shards)
		}
	})
}
