package client_test

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"runtime"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// wantFirstEvent fails the test unless the first event of a watch is at a revision.
func wantFirstEvent(t *testing.T, name string, updates iter.Seq2[client.Update, error], revision uint64) {
	t.Helper()
	for u, err := range updates {
		if err != nil {
			t.Errorf("%s: got %v, want the put after the call", name, err)
		} else if got := u.Events[0].KV.ModRevision; got != revision {
			t.Errorf("%s: got an event at %d, want the put after the call at %d", name, got, revision)
		}
		return
	}
}

func putRevision(t *testing.T, cl *client.Client, key string) uint64 {
	t.Helper()
	res, err := cl.Put(t.Context(), key, nil)
	if err != nil {
		t.Fatal(err)
	}
	return res.Revision
}

// polledUpdates starts a PolledWatch, and returns its updates.
func polledUpdates(ctx context.Context, cl *client.Client, opts ...client.WatchOption) iter.Seq2[client.Update, error] {
	w, err := cl.Internal().PollWatch(ctx, func() {}, opts...)
	return func(yield func(client.Update, error) bool) {
		if err != nil {
			yield(client.Update{}, err)
			return
		}
		defer w.Close()
		for {
			u, ok, err := w.Poll()
			if !ok && err == nil {
				time.Sleep(time.Millisecond)
			} else if !yield(u, err) || err != nil {
				return
			}
		}
	}
}

// TestWatchStartsAtCall: a default watch begins with the first write after its call, even if that precedes the iteration. It needs
// no more than the permission to read its keys.
func TestWatchStartsAtCall(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 3}, func(t *testing.T, c *sim.Cluster) {
		admin := c.EnableAccessControl(t.Context())
		for i, tc := range []struct {
			selection  client.WatchOption
			permission client.Permission
			key        string
		}{
			{client.Prefix("p/"), client.Permission{Kind: "read", Prefix: "p/"}, "p/1"},
			{client.Prefix("{tag}/"), client.Permission{Kind: "read", Prefix: "{tag}/"}, "{tag}/1"},
			{client.Key("one"), client.Permission{Kind: "read", Prefix: "one", Exact: true}, "one"},
		} {
			name := fmt.Sprint("reader", i)
			if _, err := admin.Admin().UpdateRole(t.Context(), client.RoleChange{Name: name, Grant: []client.Permission{tc.permission}}); err != nil {
				t.Fatal(err)
			}
			change := client.UserChange{Name: name, Create: true, AddRoles: []string{name}, Token: new(client.NewToken)}
			user, err := admin.Admin().UpdateUser(t.Context(), change)
			if err != nil {
				t.Fatal(err)
			}
			reader := c.Connect(name, client.Config{Token: user.Token})

			for entry, watch := range map[string]func(context.Context) iter.Seq2[client.Update, error]{
				"Watch": func(ctx context.Context) iter.Seq2[client.Update, error] { return reader.Watch(ctx, tc.selection) },
				"PollWatch": func(ctx context.Context) iter.Seq2[client.Update, error] {
					return polledUpdates(ctx, reader, tc.selection)
				},
			} {
				putRevision(t, admin, tc.key)
				updates := watch(timeoutContext(t, 10*time.Second))
				wantFirstEvent(t, entry+" of "+tc.key, updates, putRevision(t, admin, tc.key))
			}
			if err := firstError(reader.Watch(t.Context())); !errors.Is(err, client.ErrDenied) {
				t.Errorf("a watch of all keys: got %v, want ErrDenied", err)
			}
		}
	})
}

// TestWatchStartWithSkewedClocks: a watch misses no later write on a shard whose clock is behind, even from a client that has seen
// no recent revision.
func TestWatchStartWithSkewedClocks(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 3}, func(t *testing.T, c *sim.Cluster) {
		watcher := c.Connect("watcher", client.Config{})
		writer := c.Connect("writer", client.Config{})
		for _, ahead := range c.Names() {
			for shard := range uint32(3) {
				key := keyOnShard(t, writer, shard+1)
				putRevision(t, writer, key)
				time.Sleep(5 * time.Second)

				c.JumpClock(ahead, 200*time.Millisecond)
				updates := watcher.Watch(timeoutContext(t, 10*time.Second))
				wantFirstEvent(t, "clock of "+ahead, updates, putRevision(t, writer, key))
				c.JumpClock(ahead, -200*time.Millisecond)
			}
		}
	})
}

// TestWatchStartInOutage: a watch that is called without a quorum waits beyond Config.Timeout, and then starts, unless its context ends.
func TestWatchStartInOutage(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 2}, func(t *testing.T, c *sim.Cluster) {
		cl := c.Connect("watcher", client.Config{})
		putRevision(t, cl, "k")
		c.Net.Partition([]string{"n1"}, []string{"n2", "n3"})
		c.Net.Partition([]string{"n2"}, []string{"n3"})
		time.Sleep(5 * time.Second)

		if err := firstError(cl.Watch(timeoutContext(t, 30*time.Second))); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("got %v, want the error of the context", err)
		}

		time.AfterFunc(3*client.DefaultTimeout, c.Net.Heal)
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		defer time.AfterFunc(2*time.Minute, cancel).Stop()
		updates := cl.Watch(ctx)
		wantFirstEvent(t, "after the outage", updates, putRevision(t, cl, "k"))
	})
}

// TestUnusedWatch: an iterator that is never used leaves no goroutine behind.
func TestUnusedWatch(t *testing.T) {
	runWithOneClient(t, func(t *testing.T, _ *sim.Cluster, cl *client.Client) {
		const watches = 500
		goroutinesAfter := func(calls int) int {
			for range calls {
				cl.Watch(t.Context())
			}
			time.Sleep(time.Minute)
			synctest.Wait()
			return runtime.NumGoroutine()
		}
		if before, after := goroutinesAfter(1), goroutinesAfter(watches); after-before > watches/10 {
			t.Errorf("got %d goroutines after %d unused watches, want about %d", after, watches, before)
		}
	})
}
