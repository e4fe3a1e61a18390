package sim

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/mirror"
	"github.com/kvd-io/kvd/proto/level"
)

// lastSyncedKey is in a partition of its own, which a sync writes after the ordinary keys.
const lastSyncedKey = "{consul/dc1}klast"

// withSlowMirror runs a test with a source that has the keys a0 to a9 and lastSyncedKey, and an empty target. The mirror has not
// started. Its requests take much longer than those of the client to.
func withSlowMirror(t *testing.T, featureLevel uint32, test func(t *testing.T, to *client.Client, m *runningMirror)) {
	synctest.Test(t, func(t *testing.T) {
		_, from := startAtLevel(t, level.Newest)
		west, to := startAtLevel(t, featureLevel)
		west.Net.SetLatency("n1", "mirror", 100*time.Millisecond)
		for i := range 10 {
			put(t, from, fmt.Sprint("a", i), "1")
		}
		put(t, from, lastSyncedKey, "1")

		m := &runningMirror{t: t, source: from, target: west.Connect("mirror", client.Config{}), stop: func() {}}
		defer func() { m.stop() }()
		test(t, to, m)
	})
}

// interruptSync starts the mirror, and stops it once the target has a0, but not lastSyncedKey.
func (m *runningMirror) interruptSync(to *client.Client) {
	m.t.Helper()
	observer, err := to.Admin().ConnectAsMirror()
	noError(m.t, err)
	defer observer.Close()

	m.start()
	ctx := timeoutContext(m.t, time.Minute)
	for errors.Is(errorOf(observer.Get(ctx, "a0")), client.ErrNotFound) {
		time.Sleep(5 * time.Millisecond)
	}
	m.stop()
	if _, err := observer.Get(ctx, lastSyncedKey); !errors.Is(err, client.ErrNotFound) {
		m.t.Fatalf("got %v for the last key, want an interrupted sync", err)
	}
}

// awaitRejectionWithoutChange checks that the mirror exits, and leaves the target writable and with the given keys.
func (m *runningMirror) awaitRejectionWithoutChange(to *client.Client, want map[string]string) {
	m.t.Helper()
	m.awaitRejection()
	if got := allKeys(m.t, to); !maps.Equal(got, want) {
		m.t.Errorf("the target has %v, want %v", got, want)
	}
	if !isWritable(m.t, to) {
		m.t.Error("the target is read-only, want it to stay writable")
	}
}

// A mirror destroys no key that a client has written to its target, however few they are, unless it may replace them.
func TestMirrorOnlyAdds(t *testing.T) {
	reopen := func(t *testing.T, to *client.Client) { noError(t, errorOf(to.Admin().SetReadOnly(t.Context(), false))) }
	targets := map[string]func(*testing.T, *client.Client, *runningMirror){
		"a cluster that has served": func(t *testing.T, to *client.Client, _ *runningMirror) {
			for i := range 10 {
				put(t, to, fmt.Sprint("a", i), "1")
			}
		},
		"a reopened standby": func(t *testing.T, to *client.Client, m *runningMirror) {
			m.start()
			m.awaitCopied(0)
			m.stop()
			reopen(t, to)
		},
		"an interrupted sync": func(t *testing.T, to *client.Client, m *runningMirror) {
			m.interruptSync(to)
			reopen(t, to)
		},
	}

	for name, prepare := range targets {
		for _, key := range []string{"a1", "new", "{consul/dc2}knew"} {
			t.Run(name+"/"+key, func(t *testing.T) {
				withSlowMirror(t, level.Newest, func(t *testing.T, to *client.Client, m *runningMirror) {
					prepare(t, to, m)
					put(t, to, key, "mine")
					before := allKeys(t, to)
					m.start()
					m.awaitRejectionWithoutChange(to, before)

					m.options.AllowReplace = true
					m.start()
					m.awaitCopied(put(t, m.source, "last", "1"))
					compareKeys(t, m.source, to)
				})
			})
		}

		t.Run(name+"/equal value", func(t *testing.T) {
			withSlowMirror(t, level.Newest, func(t *testing.T, to *client.Client, m *runningMirror) {
				prepare(t, to, m)
				put(t, to, "a1", "1")
				if name != "a cluster that has served" { // the old value is the mirror's own
					put(t, m.source, "a2", "2")
				}
				m.start()
				m.awaitCopied(put(t, m.source, "last", "1"))
				compareKeys(t, m.source, to)
			})
		})
	}
}

// A write that the target acknowledges just before the mirror closes it is not lost, and the target is reopened.
func TestMirrorComparesAfterClosing(t *testing.T) {
	for delay := time.Duration(0); delay < 3*time.Second; delay += 100 * time.Millisecond {
		withSlowMirror(t, level.Newest, func(t *testing.T, to *client.Client, m *runningMirror) {
			m.start()
			time.Sleep(delay)
			if _, err := to.Put(t.Context(), "order", []byte("paid")); !errors.Is(err, client.ErrDenied) {
				noError(t, err)
				m.awaitRejectionWithoutChange(to, map[string]string{"order": "paid"})
			}
		})
	}
}

// A running mirror stops writing as soon as its standby is reopened, before it has noticed that.
func TestMirrorSparesReopenedStandby(t *testing.T) {
	withSlowMirror(t, level.Newest, func(t *testing.T, to *client.Client, m *runningMirror) {
		m.start()
		m.awaitCopied(0)
		noError(t, errorOf(to.Admin().SetReadOnly(t.Context(), false)))
		put(t, to, "a1", "mine")
		before := allKeys(t, to)

		put(t, m.source, "a1", "theirs")
		m.awaitRejectionWithoutChange(to, before)
	})
}

// A mirror does not report a standby as consistent that lacks a key of the source.
func TestMirrorRejectsKeyWithoutPartition(t *testing.T) {
	withSlowMirror(t, level.Newest, func(t *testing.T, _ *client.Client, m *runningMirror) {
		const key = "{consul/unclosed"
		put(t, m.source, key, "1")
		if err := mirror.Follow(timeoutContext(t, time.Minute), m.source, m.target, mirror.Options{}); !errors.Is(err, mirror.ErrUnmirrorable) {
			t.Fatalf("got %v, want ErrUnmirrorable", err)
		}

		noError(t, errorOf(m.source.Delete(t.Context(), key)))
		m.start()
		m.awaitCopied(0)
	})
}

// A standby serves no read in the middle of a sync, until a mirror finishes it or an operator accepts the incomplete keys.
func TestSyncDeniesReads(t *testing.T) {
	reads := map[string]func(context.Context, *client.Client) error{
		"get":       func(ctx context.Context, c *client.Client) error { return errorOf(c.Get(ctx, "a0")) },
		"stale get": func(ctx context.Context, c *client.Client) error { return errorOf(c.Get(ctx, "a0", client.Stale())) },
		"get many": func(ctx context.Context, c *client.Client) error {
			return errorOf(c.GetMany(ctx, []string{"a0", "a1", "a2"}))
		},
		"range": func(ctx context.Context, c *client.Client) error {
			return errorOf(c.RangePage(ctx, client.Prefix("a")))
		},
		"count": func(ctx context.Context, c *client.Client) error { return errorOf(c.Count(ctx, client.Prefix("a"))) },
		"history": func(ctx context.Context, c *client.Client) error {
			for _, err := range c.History(ctx, "a0") {
				return err
			}
			return ctx.Err()
		},
		"transaction": func(ctx context.Context, c *client.Client) error {
			return errorOf(c.Txn(ctx, client.Txn{Then: []client.Op{client.OpGet("a0")}}))
		},
		"watch": func(ctx context.Context, c *client.Client) error {
			for _, err := range c.Watch(ctx, client.Prefix("a"), client.Initial()) {
				return err
			}
			return ctx.Err()
		},
	}

	for name, end := range map[string]func(*testing.T, *client.Client, *runningMirror){
		"sync": func(_ *testing.T, _ *client.Client, m *runningMirror) {
			m.start()
			m.awaitCopied(0)
		},
		"promotion": func(t *testing.T, to *client.Client, _ *runningMirror) {
			noError(t, errorOf(mirror.Promote(t.Context(), to, mirror.PromoteOptions{AllowInconsistent: true})))
		},
	} {
		t.Run(name, func(t *testing.T) {
			withSlowMirror(t, level.Newest, func(t *testing.T, to *client.Client, m *runningMirror) {
				watched := make(chan error, 1)
				go func() {
					for update, err := range to.Watch(t.Context(), client.Prefix("a")) {
						if err != nil || len(update.Events) > 0 {
							watched <- err
							return
						}
					}
				}()

				m.interruptSync(to)
				for read, do := range reads {
					if err := do(timeoutContext(t, 5*time.Second), to); err == nil || errors.Is(err, client.ErrNotFound) {
						t.Errorf("%s during a sync: got %v, want no result", read, err)
					}
				}
				if len(watched) > 0 {
					t.Fatalf("an open watch got events or the error %v during a sync, want it to wait", <-watched)
				}
				if st, err := mirror.ReadStatus(timeoutContext(t, time.Second), to); err != nil || st.State != mirror.StateCopying {
					t.Errorf("got the status %+v and %v, want a sync", st, err)
				}
				if diff, err := mirror.Compare(t.Context(), m.source, to); err != nil || diff.Added != 1 {
					t.Errorf("a dry run returned %+v and %v, want one missing key", diff, err)
				}

				end(t, to, m)
				for read, do := range reads {
					if err := do(timeoutContext(t, 5*time.Second), to); err != nil {
						t.Errorf("%s afterwards: %v", read, err)
					}
				}
				noError(t, <-watched)
			})
		})
	}
}

// Until its upgrade is finalized, a standby syncs without denying reads.
func TestSyncBeforeUpgrade(t *testing.T) {
	withSlowMirror(t, level.SyncDeniesReads-1, func(t *testing.T, to *client.Client, m *runningMirror) {
		m.interruptSync(to)
		noError(t, errorOf(to.Get(t.Context(), "a0")))
		if _, err := to.Admin().SetSyncing(t.Context(), true, 1); !errors.Is(err, client.ErrRefused) {
			t.Errorf("got %v, want ErrRefused", err)
		}
		m.start()
		m.awaitCopied(0)
	})
}

// The delayed requests of a mirror that has been replaced neither open nor close a standby.
func TestOutdatedSyncIsIgnored(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, standby := startAtLevel(t, level.Newest)
		put(t, standby, "a", "1")
		step := func(running bool, cursorRevision uint64, wantServed bool) {
			t.Helper()
			noError(t, errorOf(standby.Admin().SetSyncing(t.Context(), running, cursorRevision)))
			if _, err := standby.Get(timeoutContext(t, time.Second), "a"); (err == nil) != wantServed {
				t.Errorf("after running=%t at revision %d: got %v, want served=%t", running, cursorRevision, err, wantServed)
			}
		}

		step(true, 5, true) // not a standby
		noError(t, errorOf(standby.Admin().MakeStandby(t.Context())))
		step(true, 20, false)
		step(false, 10, false)
		step(false, 20, true)
		step(true, 20, true)
		step(true, 30, false)
	})
}

// What clients have done to a reopened standby also counts after an operator has made it read-only again.
func TestMirrorComparesReclosedStandby(t *testing.T) {
	whileReopened := func(t *testing.T, to *client.Client, m *runningMirror, write func()) {
		m.start()
		m.awaitCopied(0)
		m.stop()
		noError(t, errorOf(to.Admin().SetReadOnly(t.Context(), false)))
		write()
		noError(t, errorOf(to.Admin().SetReadOnly(t.Context(), true)))
	}

	t.Run("put", func(t *testing.T) {
		withSlowMirror(t, level.Newest, func(t *testing.T, to *client.Client, m *runningMirror) {
			whileReopened(t, to, m, func() { put(t, to, "a1", "mine") })
			put(t, m.source, "a1", "theirs")
			m.start()
			m.awaitRejection()
			if got := allKeys(t, to)["a1"]; got != "mine" {
				t.Errorf("the target has %q, want its own value", got)
			}
		})
	})

	t.Run("delete", func(t *testing.T) {
		withSlowMirror(t, level.Newest, func(t *testing.T, to *client.Client, m *runningMirror) {
			whileReopened(t, to, m, func() { noError(t, errorOf(to.Delete(t.Context(), "a1"))) })
			m.start()
			m.awaitCopied(put(t, m.source, "last", "1"))
			compareKeys(t, m.source, to)
		})
	})
}

// A mirror spares the keys of a standby that was reopened only briefly, whether it is running or finds a cursor of release 1.5.
func TestMirrorSparesBrieflyReopenedStandby(t *testing.T) {
	for _, running := range []bool{true, false} {
		t.Run(fmt.Sprint("running=", running), func(t *testing.T) {
			withSlowMirror(t, level.Newest, func(t *testing.T, to *client.Client, m *runningMirror) {
				m.start()
				st := m.awaitCopied(0)
				if !running {
					m.stop()
					time.Sleep(time.Second) // for its last write
					cursor, err := to.Get(t.Context(), mirror.CursorKey)
					noError(t, err)
					released := fmt.Appendf(nil, `{"from":%q,"revision":%d,"state":"follows","whole":true,"versions":true}`, st.SourceID, st.Revision)
					noError(t, errorOf(to.Txn(t.Context(), client.Txn{
						If:   []client.Compare{client.IfModRevision(cursor.Key, client.Equal, cursor.ModRevision)},
						Then: []client.Op{client.OpPut(cursor.Key, released, client.AllowReserved())},
					})))
				}

				noError(t, errorOf(to.Admin().SetReadOnly(t.Context(), false)))
				put(t, to, "a1", "mine")
				noError(t, errorOf(to.Admin().SetReadOnly(t.Context(), true)))
				put(t, m.source, "a1", "theirs")
				if !running {
					m.start()
				}
				m.awaitRejection()
				if got := allKeys(t, to)["a1"]; got != "mine" {
					t.Errorf("the target has %q, want its own value", got)
				}
			})
		})
	}
}
