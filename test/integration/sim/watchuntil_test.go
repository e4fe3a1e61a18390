package sim

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
)

// changesUntil returns the revisions of the events of a watch that ends by itself, and that of its last update.
func changesUntil(ctx context.Context, t *testing.T, cl *client.Client, opts ...client.WatchOption) (changes []uint64, last uint64) {
	t.Helper()
	ctx, cancel := context.WithTimeout(ctx, 2*time.Minute)
	defer cancel()
	for u, err := range cl.Watch(ctx, append(opts, client.Prefix("k"))...) {
		if err != nil {
			t.Fatalf("the watch has not ended by itself: %v", err)
		}
		for _, e := range u.Events {
			changes = append(changes, e.KV.ModRevision)
		}
		last = u.Revision
	}
	return changes, last
}

func putSpread(t *testing.T, cl *client.Client, count int) (revisions []uint64) {
	t.Helper()
	for i := range count {
		res, err := cl.Put(t.Context(), fmt.Sprint("k", i), make([]byte, 1000))
		if err != nil {
			t.Fatal(err)
		}
		revisions = append(revisions, res.Revision)
	}
	return revisions
}

// TestWatchUntilPast: a watch returns exactly the changes between two revisions, even if later ones exceed its buffer.
func TestWatchUntilPast(t *testing.T) {
	withCluster(t, func(t *testing.T, _ *Cluster, cl *client.Client) {
		written := putSpread(t, cl, 60)
		for _, c := range []struct {
			from, until uint64
			want        []uint64
		}{
			{written[0], written[59], written},
			{written[3], written[9], written[3:10]},
			{written[3], written[9] - 1, written[3:9]},
			{written[3], written[3], written[3:4]},
			{written[3] + 1, written[3] + 1, nil},
		} {
			got, last := changesUntil(t.Context(), t, cl, client.FromRevision(c.from), client.UntilRevision(c.until), client.Buffer(20_000))
			if !slices.Equal(got, c.want) || last != c.until {
				t.Errorf("from %d until %d: got %v up to %d, want %v", c.from, c.until, got, last, c.want)
			}
		}

		if got, last := changesUntil(t.Context(), t, cl, client.FromRevision(written[4]), client.UntilRevision(written[3])); got != nil || last != 0 {
			t.Errorf("got %v up to %d from a watch that starts after its end, want no update", got, last)
		}
	})
}

// TestWatchUntilPresent: the present covers the acknowledged writes of other clients, even if a clock is ahead, and no later one.
func TestWatchUntilPresent(t *testing.T) {
	withCluster(t, func(t *testing.T, c *Cluster, cl *client.Client) {
		c.JumpClock("n2", 200*time.Millisecond)
		writer := c.Connect("writer", client.Config{})
		written := putSpread(t, writer, 12)

		updates := cl.Watch(t.Context(), client.Prefix("k"), client.FromRevision(written[0]), client.UntilRevision(0))
		later := putSpread(t, writer, 12)
		var got []uint64
		for u, err := range updates {
			if err != nil {
				t.Fatal(err)
			}
			for _, e := range u.Events {
				got = append(got, e.KV.ModRevision)
			}
		}
		if !slices.Equal(got, written) {
			t.Errorf("got %v, want %v", got, written)
		}

		if got, last := changesUntil(t.Context(), t, cl, client.UntilRevision(0)); got != nil || last < later[11] {
			t.Errorf("got %v up to %d from a watch of the present, want no changes up to at least %d", got, last, later[11])
		}
	})
}

// TestWatchUntilFuture: a watch of idle shards ends at a future revision and not before, although a node crashes meanwhile.
func TestWatchUntilFuture(t *testing.T) {
	withCluster(t, func(t *testing.T, c *Cluster, cl *client.Client) {
		written := putSpread(t, cl, 6)
		until := client.RevisionAt(client.TimeOf(written[5]).Add(20 * time.Second))
		time.AfterFunc(5*time.Second, func() { c.Crash("n1") })

		began := time.Now()
		got, last := changesUntil(t.Context(), t, cl, client.FromRevision(written[0]), client.UntilRevision(until))
		if !slices.Equal(got, written) || last != until {
			t.Errorf("got %v up to %d, want %v up to %d", got, last, written, until)
		}
		if took := time.Since(began); took < 17*time.Second || took > 23*time.Second {
			t.Errorf("the watch has ended after %v, want about 20s", took)
		}
	})
}
