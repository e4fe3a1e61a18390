package raftlog

import "testing"

// The caches of a node's logs stay within their total as more logs are opened.
func TestCachesShareTheirTotal(t *testing.T) {
	const total = 40 * entryOverhead
	f, err := OpenFactory(Config{Dir: t.TempDir(), TotalCacheBytes: total})
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()

	for shard := range uint32(4) {
		l, err := f.Open(shard, func(err error) { t.Error(err) })
		if err != nil {
			t.Fatal(err)
		}
		mustStore(t, l, entries(1, 1, 50))

		var cached int64
		for _, l := range f.open {
			cached += l.cache.bytes
		}
		if cached > total || cached < total/2 {
			t.Errorf("%d logs cache %d bytes, want a little less than %d", shard+1, cached, total)
		}
	}
}
