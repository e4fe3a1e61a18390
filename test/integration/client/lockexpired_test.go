package client_test

import (
	"errors"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// TestReentrantRequestExpired: if the cluster forgets the outcome of a request for a reentrant lock, the session does not
// keep the lock forever.
func TestReentrantRequestExpired(t *testing.T) {
	const ttl = 5 * time.Minute
	retention := shard.DefaultRetention
	retention.Dedupe = 10 * time.Second

	for _, request := range []string{"lock", "unlock"} {
		t.Run(request, func(t *testing.T) {
			runInCluster(t, sim.Config{Nodes: 1, Shards: 1, Retention: retention}, func(t *testing.T, c *sim.Cluster) {
				session, done := newSession(t, c, "a", concurrency.TTL(ttl))
				defer done()
				other, otherDone := newSession(t, c, "b", concurrency.TTL(ttl))
				defer otherDone()
				mutex := session.Mutex("m", concurrency.Reentrant(""))
				held, err := mutex.Lock(t.Context())
				if err != nil {
					t.Fatal(err)
				}

				// Lose the response to a second Lock, or the request of Unlock.
				node := c.Names()[0]
				if request == "lock" {
					c.Net.Block(node, "a")
					_, err = mutex.Lock(timeoutContext(t, time.Second))
				} else {
					c.Net.Block("a", node)
					err = held.Unlock(timeoutContext(t, time.Second))
				}
				if !errors.Is(err, client.ErrOutcomeUnknown) {
					t.Fatalf("got %v, want an unknown outcome", err)
				}
				c.Net.ResetConns("a", node)
				for range 30 {
					time.Sleep(5 * time.Second)
					if _, err := other.Client().Put(t.Context(), "m", nil); err != nil {
						t.Fatal(err)
					}
				}
				c.Net.Heal()

				unlockErr := held.Unlock(timeoutContext(t, time.Minute))
				if _, err := other.Mutex("m").Lock(timeoutContext(t, 2*ttl)); err != nil {
					t.Errorf("the lock stays held after Unlock returned %v: %v", unlockErr, err)
				}
				if err := session.Err(); !errors.Is(err, concurrency.ErrSessionLost) || !errors.Is(err, client.ErrRequestExpired) {
					t.Errorf("the session's error is %v, want a loss because of the expired request", err)
				}
			})
		})
	}
}
