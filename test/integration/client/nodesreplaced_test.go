package client_test

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/harness/check"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// TestAllNodesReplaced replaces all three nodes of a cluster, one by one. Clients that only got the addresses of the
// first three have to keep working without an error, even if they were idle all the time.
func TestAllNodesReplaced(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := sim.Start(t, sim.Config{Nodes: 6, Joiners: 3})
		defer c.Close()
		c.WaitReady(30*time.Second, "n1", "n2", "n3")

		cl, done := connect(t, c, client.Config{}, "n1", "n2", "n3")
		defer done()
		idle, done := connect(t, c, client.Config{}, "n1", "n2", "n3")
		defer done()
		ctx := timeoutContext(t, time.Hour)
		if _, err := idle.Put(ctx, "idle", []byte("x")); err != nil {
			t.Fatal(err)
		}

		session, err := concurrency.NewSession(cl)
		if err != nil {
			t.Fatal(err)
		}
		defer session.Close(ctx)
		mutex := session.Mutex("lock")

		working, stop := context.WithCancel(ctx)
		var work sync.WaitGroup
		for name, call := range map[string]func(i int) error{
			"put":   func(i int) error { _, err := cl.Put(ctx, fmt.Sprint("key", i%100), []byte("x")); return err },
			"get":   func(int) error { _, err := cl.Get(ctx, "idle"); return err },
			"count": func(int) error { _, err := cl.Count(ctx); return err },
			"transact": func(int) error {
				_, err := cl.Transact(ctx, func(tx *client.Tx) error {
					kv, err := tx.Get("idle")
					if err != nil {
						return err
					}
					return tx.Put("copy", kv.Value)
				})
				return err
			},
			"lock": func(int) error {
				return mutex.Do(ctx, func(context.Context, uint64) error { return nil })
			},
		} {
			work.Go(func() {
				longest := time.Duration(0)
				for i := 0; working.Err() == nil; i++ {
					began := time.Now()
					if err := call(i); err != nil {
						t.Errorf("%s: %v", name, err)
						return
					}
					longest = max(longest, time.Since(began))
					time.Sleep(50 * time.Millisecond)
				}
				t.Logf("the longest %s took %v", name, longest)
			})
		}

		events := 0
		work.Go(func() {
			for u, err := range cl.Watch(working, client.Prefix("key")) {
				if err != nil && working.Err() == nil {
					t.Errorf("watch: %v", err)
				}
				events += len(u.Events)
			}
		})

		joined := []string{"n4", "n5", "n6"}
		for i, name := range joined {
			c.StartNode(name)
			if err := check.AwaitMembers(timeoutContext(t, 5*time.Minute), cl, append([]string{"n1", "n2", "n3"}[i:], joined[:i+1]...)); err != nil {
				t.Fatal(err)
			}

			removed := fmt.Sprintf("n%d", i+1)
			if _, err := cl.Admin().SetNodeState(ctx, client.NodeDecommissioned, false, removed); err != nil {
				t.Fatal(err)
			}
			if err := check.AwaitMembers(timeoutContext(t, 5*time.Minute), cl, append([]string{"n1", "n2", "n3"}[i+1:], joined[:i+1]...)); err != nil {
				t.Fatal(err)
			}
			time.Sleep(20 * time.Second)
			c.StopNode(removed)
		}

		stop()
		work.Wait()
		if _, err := idle.Get(ctx, "idle"); err != nil {
			t.Errorf("the idle client: %v", err)
		}
		if events == 0 {
			t.Error("the watch returned no events")
		}
		m, err := cl.Admin().ClusterMap(ctx)
		if err != nil || len(m.Nodes) != 3 || strings.Contains(fmt.Sprint(m.Nodes), "n1") {
			t.Errorf("after all replacements, the nodes are %v, %v", m.Nodes, err)
		}
	})
}
