package sim

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/internal/mirror"
	"github.com/kvd-io/kvd/proto/level"
)

// writeToStandby executes operations in a standby in the way that a mirror does, and so makes it differ from its source.
func writeToStandby(t *testing.T, standby *client.Client, ops ...client.Op) {
	t.Helper()
	const maxAttempts = 10 // the last writes of a stopped mirror may still be in flight
	for range maxAttempts {
		cursor, err := standby.Get(t.Context(), mirror.CursorKey)
		noError(t, err)
		var next mirror.Cursor
		noError(t, json.Unmarshal(cursor.Value, &next))
		next.KeysUpTo = 0
		cursor.Value, err = json.Marshal(next)
		noError(t, err)

		res, err := standby.Txn(t.Context(), client.Txn{
			If:   []client.Compare{client.IfModRevision(cursor.Key, client.Equal, cursor.ModRevision)},
			Then: append(ops, client.OpPut(cursor.Key, cursor.Value, client.AllowReserved())),
		})
		noError(t, err)
		if res.Succeeded {
			return
		}
	}
	t.Fatalf("the standby's cursor changed during %d writes, want a stopped mirror", maxAttempts)
}

// checkDeniesWrites returns an error for each kind of write to a key or a lease that a cluster does not deny.
func checkDeniesWrites(ctx context.Context, cl *client.Client, key string, lease uint64) error {
	var errs []error
	check := func(request string, err error) {
		if !errors.Is(err, client.ErrDenied) {
			errs = append(errs, fmt.Errorf("%s in a read-only cluster: got %s, want ErrDenied", request, fmt.Sprint(err)))
		}
	}
	check("put", errorOf(cl.Put(ctx, key, nil)))
	check("delete", errorOf(cl.Delete(ctx, key)))
	check("range delete", errorOf(cl.DeletePrefix(ctx, key)))
	check("increment", errorOf(cl.Increment(ctx, key, -1)))
	check("transaction", errorOf(cl.Txn(ctx, client.Txn{Then: []client.Op{client.OpGet(key)}, Else: []client.Op{client.OpDelete(key)}})))
	check("lock", errorOf(cl.AcquireLock(ctx, key, client.LockRequest{TTL: time.Minute, Owner: "test"})))
	check("grant", errorOf(cl.Grant(ctx, time.Minute)))
	check("renewal", errorOf(cl.KeepAlive(ctx, lease)))
	check("revocation", cl.Revoke(ctx, lease))
	return errors.Join(errs...)
}

// In every authentication mode, a standby denies all writes, even those of administrators, while its mirror keeps writing keys and
// leases. A switchover reverses that, and so does the one back.
func TestStandbyIsReadOnly(t *testing.T) {
	for _, mode := range []client.AccessMode{client.AccessOff, client.AccessObserve, client.AccessOn} {
		t.Run(string(mode), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { testStandbyIsReadOnly(t, mode) })
		})
	}
}

func testStandbyIsReadOnly(t *testing.T, mode client.AccessMode) {
	ctx := t.Context()
	start := func() *client.Client {
		c, cl := startAtLevel(t, level.Newest)
		if mode != client.AccessOff {
			cl = c.EnableAccessControl(ctx)
			noError(t, errorOf(cl.Admin().SetAccessMode(ctx, mode)))
		}
		return cl
	}
	from, to := start(), start()

	for _, round := range []string{"switchover", "failback"} {
		producer, err := concurrency.NewSession(from)
		noError(t, err)
		noError(t, producer.Queue("jobs").Push(ctx, []byte("job")))
		noError(t, producer.Close(ctx))
		put(t, from, "stock", "10")
		lease := putLeased(t, from, round, 2*time.Minute)
		m := startSyncedMirror(t, from, to)

		copied, err := to.Get(ctx, round)
		noError(t, err)
		noError(t, checkDeniesWrites(ctx, to, "stock", copied.Lease))
		consumer, err := concurrency.NewSession(to)
		noError(t, err)
		if _, err := consumer.Queue("jobs").Pop(timeoutContext(t, time.Minute)); !errors.Is(err, client.ErrDenied) {
			t.Errorf("%s: pop in a read-only cluster: got %v, want ErrDenied", round, err)
		}
		noError(t, consumer.Close(ctx))
		noError(t, errorOf(to.Txn(ctx, client.Txn{Then: []client.Op{client.OpGet("stock"), client.OpGet(round)}})))

		for range 4 {
			time.Sleep(time.Minute)
			noError(t, errorOf(from.KeepAlive(ctx, lease)))
		}
		compareKeys(t, from, to)
		noError(t, from.Revoke(ctx, lease))
		m.awaitCopied(put(t, from, "last", round))

		noError(t, switchOver(t, from, to, time.Minute))
		m.stop()
		if _, err := from.Put(ctx, "stock", nil); !errors.Is(err, client.ErrDenied) {
			t.Errorf("%s: a put into the former source: got %v, want ErrDenied", round, err)
		}
		noError(t, to.Revoke(ctx, putLeased(t, to, "promoted", month)))
		from, to = to, from
	}
}

// A mirror closes a standby that an operator has made writable, unless that has keys of its own.
func TestStandbyClosesAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, from := startAtLevel(t, level.Newest)
		_, to := startAtLevel(t, level.Newest)
		put(t, from, "stock", "10")
		m := startSyncedMirror(t, from, to)
		defer func() { m.stop() }()

		noError(t, errorOf(to.Admin().SetReadOnly(t.Context(), false)))
		time.Sleep(30 * time.Second)
		if isWritable(t, to) {
			t.Fatal("the standby accepts writes, want it to be read-only")
		}
		compareKeys(t, from, to)

		// An overwritten key may be the only record of a sale.
		noError(t, errorOf(to.Admin().SetReadOnly(t.Context(), false)))
		put(t, to, "stock", "9")
		m.awaitRejection()
		_, err := m.reportsAndError()
		wantTexts(t, err.Error(), "writes of its own", "--replace")
	})
}

// A mirror that stops just after it has closed a writable standby still restores the keys that clients have deleted in its next run.
func TestStandbyClosesAgainAfterInterruption(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, from := startAtLevel(t, level.Newest)
		west, to, _ := startWithClient(t, Config{Nodes: 1, Shards: 2, Latency: 10 * time.Millisecond})
		defer west.Close()
		put(t, from, "stock", "10")
		m := startSyncedMirror(t, from, to)
		m.stop()
		noError(t, errorOf(to.Admin().SetReadOnly(t.Context(), false)))
		noError(t, errorOf(to.Delete(t.Context(), "stock")))

		// The observer learns of the change before the mirror does.
		west.Net.SetLatency("observer", "n1", 0)
		west.Net.SetLatency("n1", "observer", 0)
		observer, ctx := west.Connect("observer", client.Config{}), timeoutContext(t, time.Minute)
		m.start()
		for closed := false; !closed; time.Sleep(time.Millisecond) {
			me, err := observer.Admin().WhoAmI(ctx)
			noError(t, err)
			closed = me.Standby
		}
		m.stop()

		m.start()
		defer m.stop()
		m.awaitCopied(put(t, from, "last", "1"))
		compareKeys(t, from, to)
	})
}

// A standby that was reopened may have keys of its own, even if an administrator has made it read-only again.
func TestStandbyClosedByHand(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		_, from := startAtLevel(t, level.Newest)
		_, to := startAtLevel(t, level.Newest)
		put(t, from, "a", "1")
		m := startSyncedMirror(t, from, to)
		defer func() { m.stop() }()
		m.stop()

		noError(t, errorOf(to.Admin().SetReadOnly(ctx, false)))
		put(t, to, "stray", "1")
		noError(t, errorOf(to.Admin().SetReadOnly(ctx, true)))
		m.start()
		m.awaitRejection()
	})
}

// A standby never serves a key without credentials that its source protects, whether the source has enabled authentication before
// the mirror started or later. If the mirror can, it enables authentication in the standby, and otherwise it stops.
func TestStandbyKeepsSecrets(t *testing.T) {
	for _, test := range []struct{ later, seeded bool }{{false, false}, {true, false}, {false, true}, {true, true}} {
		t.Run(fmt.Sprintf("%+v", test), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				ctx := t.Context()
				east, _ := startAtLevel(t, level.Newest)
				west, to := startAtLevel(t, level.Newest)
				token := east.enableAuthentication(ctx)
				from, stranger := east.clients["admin"], west.Connect("stranger", client.Config{})
				noError(t, errorOf(from.Admin().SetAccessMode(ctx, client.AccessOff)))
				if test.seeded {
					users, err := from.Admin().BackupAccess(ctx)
					noError(t, err)
					noError(t, seedAccess(ctx, west, users))
					to = west.Connect("mirror", client.Config{Token: token})
				}

				var m *runningMirror
				if test.later {
					m = startMirror(t, from, to, mirror.Options{})
					m.awaitCopied(put(t, from, "public", "1"))
				}
				noError(t, errorOf(from.Admin().SetAccessMode(ctx, client.AccessOn)))
				revision := put(t, from, "secret", "hunter2")
				if !test.later {
					m = startMirror(t, from, to, mirror.Options{})
				}
				defer m.stop()

				for range 300 {
					if _, err := stranger.Get(ctx, "secret"); err == nil {
						t.Fatal("a client without credentials has read the secret")
					}
					time.Sleep(100 * time.Millisecond)
				}
				if test.seeded {
					m.awaitCopied(revision)
				} else if _, err := m.reportsAndError(); !errors.Is(err, mirror.ErrUnprotected) {
					t.Errorf("the mirror exited with %v, want ErrUnprotected", err)
				}
			})
		})
	}
}
