package client

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

var topDirectories = &kvdpb.Grouping{Rule: &kvdpb.Grouping_DirectoriesAfter{}}

// TestScanMergesGroups: a scan returns the first key of each group, even if the shards return all keys.
func TestScanMergesGroups(t *testing.T) {
	rng := seeded.Rand(t)
	for range 100 {
		var keys []string
		for range rng.IntN(100) {
			keys = append(keys, fmt.Sprint(rng.IntN(12), []string{"", "/", "/a", "/b/", "/c", "."}[rng.IntN(6)]))
		}
		slices.Sort(keys)
		keys = slices.Compact(keys)
		want := slices.CompactFunc(slices.Clone(keys), func(a, b string) bool { return strings.SplitAfter(a, "/")[0] == strings.SplitAfter(b, "/")[0] })

		s := newScanWithPages(rng, keys, false /* reverse */, false /* more */)
		s.opts.grouping = topDirectories
		var got []string
		for {
			kv, err := s.next()
			if err != nil {
				t.Fatal(err)
			}
			if kv == nil {
				break
			}
			got = append(got, string(kv.Key))
		}
		if !slices.Equal(got, want) {
			t.Fatalf("got %q, want %q", got, want)
		}
	}
}

// TestFetchSkipsGroup: if a node ignores the grouping, the next batch begins after the group, does not grow, and stays within the range.
func TestFetchSkipsGroup(t *testing.T) {
	o := applyRangeOptions([]RangeOption{groupedBy(topDirectories, 2)})
	f := &fetch{opts: &o, end: []byte("b/9"), remaining: 100, batchSize: 64, pages: make(chan fetchedPage, 2)}
	for _, step := range []struct{ directory, want string }{{"a/", `"a0" 2 true`}, {"b/", `"b/2\x00" 2 false`}} {
		kvs := []*kvdpb.KeyValue{{Key: []byte(step.directory + "1")}, {Key: []byte(step.directory + "2")}}
		if err := f.deliver(t.Context(), &kvdpb.RangeResponse{Kvs: kvs, More: true}); err != nil {
			t.Fatal(err)
		}
		if got := fmt.Sprintf("%q %d %t", f.start, f.batchSize, f.truncated); got != step.want {
			t.Errorf("after %s: got the start, batch size and continuation %s, want %s", step.directory, got, step.want)
		}
	}
}
