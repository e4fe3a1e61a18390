package client_test

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// waitForQuota waits until the only quota is full, or not full if want is false, and until all nodes have received this
// state.
func waitForQuota(t *testing.T, cl *client.Client, want bool) {
	t.Helper()
	for {
		quotas, err := cl.Admin().Quotas(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		if len(quotas) == 1 && !quotas[0].Counting && quotas[0].Full == want {
			time.Sleep(5 * time.Second)
			return
		}
		time.Sleep(100 * time.Millisecond)
	}
}

// TestFullQueue: a queue whose quota is full accepts no messages, but those in it can still be taken, renewed, given
// back and acknowledged.
func TestFullQueue(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 4}, func(t *testing.T, c *sim.Cluster) {
		s, done := newSession(t, c, "host")
		defer done()
		cl, closed := connect(t, c, client.Config{})
		defer closed()

		const messages = 20
		q := s.Queue("q", concurrency.Visibility(4*time.Second))
		for i := range messages {
			if err := q.Push(t.Context(), fmt.Append(nil, i)); err != nil {
				t.Fatal(err)
			}
		}

		if _, err := cl.Admin().SetQuota(t.Context(), client.QuotaChange{Prefix: "queue/{q}/", Bytes: new(uint64(100))}); err != nil {
			t.Fatal(err)
		}
		waitForQuota(t, cl, true)
		if err := q.Push(t.Context(), nil); !errors.Is(err, client.ErrQuota) {
			t.Errorf("push to a full queue: %v", err)
		}

		for i := range messages {
			m, err := q.TryPop(t.Context())
			if err == nil && i%2 == 0 {
				err = errors.Join(q.Renew(t.Context(), m.ID), q.Nack(t.Context(), m.ID))
				if err == nil {
					m, err = q.TryPop(t.Context())
				}
			}
			if err == nil {
				err = q.Ack(t.Context(), m.ID)
			}
			if err != nil {
				t.Fatalf("message %d: %v", i, err)
			}
		}

		waitForQuota(t, cl, false)
		if err := q.Push(t.Context(), nil); err != nil {
			t.Error(err)
		}
	})
}

// TestFullQuotaAcrossShards: with a full quota, a transaction is accepted if it does not need more space in total,
// counting what it deletes and replaces on all shards.
func TestFullQuotaAcrossShards(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 4}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{})
		defer done()

		var same, longer, fewer, more []client.Op
		for i := range 8 {
			key, value := fmt.Sprint("a/", i), []byte("12345")
			if _, err := cl.Put(t.Context(), key, value); err != nil {
				t.Fatal(err)
			}
			same, longer = append(same, client.OpPut(key, value)), append(longer, client.OpPut(key, []byte(strings.Repeat("x", 2*i))))
			fewer, more = append(fewer, client.OpDelete(key)), append(more, client.OpDelete(fmt.Sprint("a/none", i)))
		}
		fewer, more = append(fewer, client.OpPut("a/new", []byte("12345"))), append(more, client.OpPut("a/new", nil))

		if _, err := cl.Admin().SetQuota(t.Context(), client.QuotaChange{Prefix: "a/", Bytes: new(uint64(8 * 8))}); err != nil {
			t.Fatal(err)
		}
		waitForQuota(t, cl, true)

		for _, c := range []struct {
			name string
			ops  []client.Op
			want error
		}{{"more keys", more, client.ErrQuota}, {"longer values", longer, client.ErrQuota}, {"the same", same, nil}, {"fewer keys", fewer, nil}} {
			if _, err := cl.Txn(t.Context(), client.Txn{Then: c.ops}); !errors.Is(err, c.want) {
				t.Errorf("%s: %v, want %v", c.name, err, c.want)
			}
		}
	})
}
