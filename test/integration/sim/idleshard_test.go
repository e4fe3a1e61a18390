package sim

import (
	"fmt"
	"os"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/shard/replica"
)

// TestStaleAgeOnIdleLeader: a leader reports current data as fresh, however long ago the last request was.
func TestStaleAgeOnIdleLeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, cl := startOneShard(t, Config{Nodes: 1})
		defer c.Close()
		put(t, cl, "key", "value")
		time.Sleep(15 * time.Second)
		res, err := cl.GetMany(timeoutContext(t, recoverTimeout), []string{"key"}, client.Stale())
		if err != nil || res.Staleness > 10*time.Millisecond {
			t.Errorf("got an age of %v, %v, want almost none", res.Staleness, err)
		}
	})
}

// TestCompactFreesSpaceOnIdleShard: after all keys are deleted, a compaction shrinks the data file without other writes.
func TestCompactFreesSpaceOnIdleShard(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, cl := startOneShard(t, Config{Nodes: 1})
		defer c.Close()
		value := string(make([]byte, 1_000_000))
		for i := range 70 { // files below 64 MiB are not rewritten
			put(t, cl, fmt.Sprint("blob/", i), value)
		}

		time.Sleep(5 * time.Second)
		if _, err := cl.DeletePrefix(timeoutContext(t, recoverTimeout), "blob/"); err != nil {
			t.Fatal(err)
		}
		time.Sleep(20 * time.Second)
		if _, err := cl.Admin().Compact(timeoutContext(t, recoverTimeout), client.Compaction{}); err != nil {
			t.Fatal(err)
		}

		time.Sleep(30 * time.Second)
		file, err := os.Stat(replica.StorePath(c.dataDir("n1"), 1))
		if err != nil {
			t.Fatal(err)
		}
		if file.Size() > 32<<20 {
			t.Errorf("the data file has %d MiB, want it to shrink", file.Size()>>20)
		}
	})
}
