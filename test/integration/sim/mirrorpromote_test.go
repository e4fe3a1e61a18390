package sim

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/mirror"
)

// newUser creates a user with the given permissions, and returns a client for that user.
func newUser(t *testing.T, c *Cluster, admin *client.Client, name string, permissions ...client.Permission) *client.Client {
	t.Helper()
	if _, err := admin.Admin().UpdateRole(timeoutContext(t, recoverTimeout), client.RoleChange{Name: name, RawPrefixes: true, Grant: permissions}); err != nil {
		t.Fatal(err)
	}
	made, err := admin.Admin().UpdateUser(timeoutContext(t, recoverTimeout),
		client.UserChange{Name: name, Create: true, AddRoles: []string{name}, Token: new(client.NewToken)})
	if err != nil {
		t.Fatal(err)
	}
	return c.Connect(name, client.Config{Token: made.Token})
}

// TestPromote switches from the source to the target while clients write. The target must have all acknowledged
// writes, and accept new ones instead of the source. Then the test switches back in the same way.
func TestPromote(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		east, west := startTwoClusters(t, 3)
		defer west.Close()
		defer east.Close()
		write := client.Permission{Kind: "write"}
		var admins, apps [2]*client.Client
		for i, c := range []*Cluster{east, west} {
			admins[i] = c.EnableAccessControl(timeoutContext(t, recoverTimeout))
			apps[i] = newUser(t, c, admins[i], "app", write, client.Permission{Kind: "read"})
		}

		put(t, apps[0], "first", "1")
		m := startMirror(t, admins[0], admins[1], mirror.Options{})
		m.awaitCopied(put(t, apps[0], "second", "1"))
		if _, err := apps[1].Put(timeoutContext(t, recoverTimeout), "x", nil); !errors.Is(err, client.ErrDenied) || !strings.Contains(err.Error(), "read-only") {
			t.Errorf("a put into the target: %v", err)
		}

		var mu sync.Mutex // guards acknowledged
		acknowledged := 0
		var writing sync.WaitGroup
		for i := range 8 {
			writing.Go(func() {
				for n := 0; ; n++ {
					time.Sleep(5 * time.Millisecond)
					if _, err := apps[0].Put(timeoutContext(t, recoverTimeout), fmt.Sprintf("w%d/%d", i, n), nil); errors.Is(err, client.ErrDenied) {
						return
					} else if err != nil {
						t.Error(err)
						return
					}
					mu.Lock()
					acknowledged++
					mu.Unlock()
				}
			})
		}

		time.Sleep(time.Second)
		if _, err := mirror.Promote(timeoutContext(t, time.Minute), admins[1], mirror.PromoteOptions{Source: admins[0]}); err != nil {
			t.Fatal(err)
		}
		writing.Wait()
		compareKeys(t, apps[0], apps[1])
		if n := len(allKeys(t, apps[1])); n != acknowledged+2 || acknowledged < 100 {
			t.Errorf("the target has %d keys, and %d were acknowledged", n, acknowledged+2)
		}

		put(t, apps[1], "new", "1")
		time.Sleep(time.Minute)
		if _, err := m.reportsAndError(); !errors.Is(err, mirror.ErrPromoted) {
			t.Errorf("the mirror of a promoted cluster ended with %v", err)
		}
		m.stop()

		back := startMirror(t, admins[1], admins[0], mirror.Options{})
		back.awaitCopied(put(t, apps[1], "newer", "1"))
		compareKeys(t, apps[0], apps[1])
		if _, err := mirror.Promote(timeoutContext(t, time.Minute), admins[0], mirror.PromoteOptions{Source: admins[1]}); err != nil {
			t.Fatal(err)
		}
		put(t, apps[0], "home", "1")
		back.stop()
	})
}

// TestPromoteWithoutLastChange promotes the target while no mirror copies the last changes. The promotion must fail,
// the source must accept writes again, and the target must not change.
func TestPromoteWithoutLastChange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		east, west := startTwoClusters(t, 1)
		defer west.Close()
		defer east.Close()
		from, to := east.EnableAccessControl(timeoutContext(t, recoverTimeout)), west.EnableAccessControl(timeoutContext(t, recoverTimeout))
		app := newUser(t, east, from, "app", client.Permission{Kind: "write"})
		if _, err := mirror.Promote(timeoutContext(t, time.Minute), to, mirror.PromoteOptions{Source: from}); !errors.Is(err, mirror.ErrNotFollowing) {
			t.Errorf("promote a cluster that is not a standby: %v", err)
		}

		m := startMirror(t, from, to, mirror.Options{})
		m.awaitCopied(put(t, app, "a", "1"))
		m.stop()
		revision := put(t, app, "missing", "1")
		if _, err := mirror.Promote(timeoutContext(t, 10*time.Minute), to, mirror.PromoteOptions{Source: from}); !errors.Is(err, mirror.ErrStalled) {
			t.Errorf("promote without a mirror: %v", err)
		}

		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		if _, err := mirror.Promote(ctx, to, mirror.PromoteOptions{Source: from}); !errors.Is(err, mirror.ErrStalled) {
			t.Errorf("promote without a mirror, for a second: %v", err)
		}
		cancel()
		put(t, app, "goes on", "1")

		// Without PromoteOptions.Source, as if the source were lost, the promotion must succeed.
		c, err := mirror.Promote(timeoutContext(t, time.Minute), to, mirror.PromoteOptions{})
		if err != nil || c.Revision >= revision {
			t.Fatalf("the target has all up to %d, without what came at %d: %v", c.Revision, revision, err)
		}
		if keys := allKeys(t, to); len(keys) != 1 || keys["a"] != "1" {
			t.Errorf("the target has %v", keys)
		}
	})
}

// TestPromoteTwice promotes the target without its source while another promotion waits for the last changes. The
// source must stay read-only. Then the source serves again. The target no longer follows it, so it must not be
// promoted a second time.
func TestPromoteTwice(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		east, west := startTwoClusters(t, 1)
		defer west.Close()
		defer east.Close()
		from, to := east.EnableAccessControl(timeoutContext(t, recoverTimeout)), west.EnableAccessControl(timeoutContext(t, recoverTimeout))
		app := newUser(t, east, from, "app", client.Permission{Kind: "write"})
		m := startMirror(t, from, to, mirror.Options{})
		m.awaitCopied(put(t, app, "a", "1"))
		m.stop()
		put(t, app, "missing", "1")

		var waits sync.WaitGroup
		waits.Go(func() {
			if _, err := mirror.Promote(timeoutContext(t, time.Minute), to, mirror.PromoteOptions{Source: from}); err == nil {
				t.Error("the planned promotion succeeded without the last change")
			}
		})
		time.Sleep(5 * time.Second)
		if _, err := mirror.Promote(timeoutContext(t, time.Minute), to, mirror.PromoteOptions{}); err != nil {
			t.Fatal(err)
		}
		waits.Wait()

		if _, err := app.Put(timeoutContext(t, recoverTimeout), "b", nil); !errors.Is(err, client.ErrDenied) {
			t.Errorf("both clusters take writes: %v", err)
		}
		if _, err := mirror.Promote(timeoutContext(t, time.Minute), to, mirror.PromoteOptions{Source: from}); err != nil {
			t.Errorf("promote again: %v", err)
		}

		for c, readOnly := range map[*client.Client]bool{from: false, to: true} { // the source serves again
			if _, err := c.Admin().SetReadOnly(timeoutContext(t, recoverTimeout), readOnly); err != nil {
				t.Fatal(err)
			}
		}
		if _, err := mirror.Promote(timeoutContext(t, time.Minute), to, mirror.PromoteOptions{Source: from}); !errors.Is(err, mirror.ErrPromoted) {
			t.Errorf("promote the cluster that no longer follows: %v", err)
		}
		if me, err := to.Admin().WhoAmI(timeoutContext(t, recoverTimeout)); err != nil || !me.ReadOnly {
			t.Errorf("both clusters take writes: %v", err)
		}
	})
}

// TestPromoteTwiceWithSource makes two planned promotions while no mirror runs. The first one gives up, and lets the source
// take writes again. Then a mirror copies the last changes, so that the second one could succeed. Only one cluster may
// take writes in the end.
func TestPromoteTwiceWithSource(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		east, west := startTwoClusters(t, 1)
		defer west.Close()
		defer east.Close()
		from, to := east.EnableAccessControl(timeoutContext(t, recoverTimeout)), west.EnableAccessControl(timeoutContext(t, recoverTimeout))
		app := newUser(t, east, from, "app", client.Permission{Kind: "write"})
		m := startMirror(t, from, to, mirror.Options{})
		m.awaitCopied(put(t, app, "a", "1"))
		m.stop()
		put(t, app, "last", "1")

		promote := func() error {
			_, err := mirror.Promote(timeoutContext(t, 5*time.Minute), to, mirror.PromoteOptions{Source: from})
			return err
		}
		var first, second error
		var promotions sync.WaitGroup
		promotions.Go(func() { first = promote() })
		time.Sleep(15 * time.Second)
		promotions.Go(func() { second = promote() })
		time.Sleep(20 * time.Second) // the first one has given up
		m = startMirror(t, from, to, mirror.Options{})
		promotions.Wait()
		defer m.stop()

		if !errors.Is(first, mirror.ErrStalled) || second == nil {
			t.Errorf("the promotions ended with %v and %v", first, second)
		}
		status, err := mirror.ReadStatus(t.Context(), to)
		noError(t, err)
		if status.State != mirror.StateFollowing {
			t.Errorf("the target's state is %q, want it to keep following", status.State)
		}
		put(t, app, "goes on", "1")
		if me, err := to.Admin().WhoAmI(timeoutContext(t, recoverTimeout)); err != nil || !me.ReadOnly {
			t.Errorf("both clusters take writes: %v", err)
		}
	})
}

// TestPromoteAfterReplace checks that a mirror with the option AllowReplace replaces a promoted cluster only once, and
// not again after the next promotion. It also checks that a cluster cannot follow its own follower.
func TestPromoteAfterReplace(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		east, west := startTwoClusters(t, 1)
		defer west.Close()
		defer east.Close()
		from, to := east.Connect("app", client.Config{}), west.Connect("app", client.Config{})
		m := startMirror(t, from, to, mirror.Options{AllowReplace: true})
		m.awaitCopied(put(t, from, "a", "1"))
		m.stop()

		if err := mirror.Follow(timeoutContext(t, time.Minute), to, from, mirror.Options{}); !errors.Is(err, mirror.ErrCycle) {
			t.Errorf("each follows the other one: %v", err)
		}
		if _, err := mirror.Promote(timeoutContext(t, time.Minute), to, mirror.PromoteOptions{}); err != nil {
			t.Fatal(err)
		}

		// Stop the source when the copy begins.
		east.Net.SetLatency("app", "n1", 200*time.Millisecond)
		m.start()
		for status := (mirror.Status{}); status.State != mirror.StateCopying; time.Sleep(100 * time.Millisecond) {
			var err error
			status, err = mirror.ReadStatus(t.Context(), to)
			noError(t, err)
		}
		east.StopNode(east.Names()[0])
		east.Net.SetLatency("app", "n1", 0)
		time.Sleep(time.Minute)
		if _, err := mirror.Promote(timeoutContext(t, time.Minute), to, mirror.PromoteOptions{}); !errors.Is(err, mirror.ErrInconsistent) {
			t.Fatalf("promote within a copy: %v", err)
		}
		if _, err := mirror.Promote(timeoutContext(t, time.Minute), to, mirror.PromoteOptions{AllowInconsistent: true}); err != nil {
			t.Fatal(err)
		}

		put(t, to, "precious", "1")
		east.StartNode(east.Names()[0])
		time.Sleep(2 * time.Minute)
		m.stop()
		if _, err := m.reportsAndError(); !errors.Is(err, mirror.ErrPromoted) || allKeys(t, to)["precious"] == "" {
			t.Errorf("the mirror ended with %v, and the target has %v", err, allKeys(t, to))
		}

		// After such a promotion, any key of the former source may be one that was never mirrored.
		put(t, to, "a", "2")
		back := startMirror(t, to, from, mirror.Options{})
		back.awaitRejection()
		back.options.AllowReplace = true
		back.start()
		back.awaitCopied(put(t, to, "b", "1"))
		compareKeys(t, to, from)
		back.stop()
	})
}

// TestPromoteLeases checks that the keys of sessions expire soon after the target is promoted without its source, even if
// the mirror still runs. Other keys with a lease last as long as that.
func TestPromoteLeases(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		east, west := startTwoClusters(t, 1)
		defer west.Close()
		defer east.Close()
		from, to := east.Connect("app", client.Config{}), west.Connect("app", client.Config{})
		m := startMirror(t, east.Connect("mirror", client.Config{}), west.Connect("mirror", client.Config{}), mirror.Options{})
		defer func() { m.stop() }()

		lease, err := from.Grant(timeoutContext(t, recoverTimeout), time.Hour)
		if err != nil {
			t.Fatal(err)
		}
		candidate := fmt.Sprintf("election/%x", lease)
		noError(t, errorOf(from.Put(t.Context(), candidate, nil, client.WithLease(lease))))
		res, err := from.Put(timeoutContext(t, recoverTimeout), "service", nil, client.WithLease(lease))
		if err != nil {
			t.Fatal(err)
		}
		m.awaitCopied(res.Revision)

		east.StopNode(east.Names()[0])
		time.Sleep(5 * time.Minute)
		if _, exists := allKeys(t, to)[candidate]; !exists {
			t.Error("the key ended before the promotion")
		}

		if _, err := mirror.Promote(timeoutContext(t, time.Minute), to, mirror.PromoteOptions{}); err != nil {
			t.Fatal(err)
		}
		time.Sleep(2 * time.Minute)
		if _, exists := allKeys(t, to)[candidate]; exists {
			t.Error("the candidate of a lost process has not expired")
		}
		if _, exists := allKeys(t, to)["service"]; !exists {
			t.Error("a key has expired long before its lease")
		}
		time.Sleep(time.Hour)
		if _, exists := allKeys(t, to)["service"]; exists {
			t.Error("the key of a lost process has not expired")
		}
	})
}
