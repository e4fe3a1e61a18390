package client_test

import (
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// acquireFence acquires a free lock for an hour.
func acquireFence(t *testing.T, cl *client.Client, lock string) client.Fence {
	t.Helper()
	g, err := cl.AcquireLock(t.Context(), lock, client.LockRequest{TTL: time.Hour, Try: true})
	if err != nil {
		t.Fatal(err)
	}
	return client.Fence{Lock: lock, Token: g.Token}
}

// TestTransactFenced: a fenced transaction commits while its lock is held. If the lock is lost before the commit, it
// fails with ErrFenced, writes nothing, and is not retried, even if it has a conflict as well.
func TestTransactFenced(t *testing.T) {
	// Each function runs after the transaction has read the key a.
	kinds := map[string]func(tx *client.Tx, f client.Fence, a, b string) error{
		"put with a fence": func(tx *client.Tx, f client.Fence, a, _ string) error {
			return tx.Put(a, nil, client.WithFence(f.Lock, f.Token))
		},
		"two writes": func(tx *client.Tx, f client.Fence, a, b string) error {
			return errors.Join(tx.Fence(f.Lock, f.Token), tx.Put(a, nil), tx.Delete(b))
		},
		"write to another key": func(tx *client.Tx, f client.Fence, _, b string) error {
			return errors.Join(tx.Fence(f.Lock, f.Token), tx.Put(b, nil))
		},
		"one read": func(tx *client.Tx, f client.Fence, _, _ string) error { return tx.Fence(f.Lock, f.Token) },
		"two reads": func(tx *client.Tx, f client.Fence, _, b string) error {
			_, err := tx.Get(b)
			return errors.Join(err, tx.Fence(f.Lock, f.Token))
		},
	}

	runInCluster(t, sim.Config{Nodes: 1, Shards: 3}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{})
		defer done()
		put := func(key string) uint64 {
			res, err := cl.Put(t.Context(), key, []byte("v"))
			if err != nil {
				t.Fatal(err)
			}
			return res.Revision
		}

		for _, shards := range [][3]uint32{{1, 1, 1}, {1, 1, 2}, {1, 2, 1}, {1, 2, 2}, {1, 2, 3}} {
			keyOn := func(i int, name string) string { return "{" + keyOnShard(t, cl, shards[i]) + "}" + name }
			a := keyOn(0, "a")
			b := keyOn(1, "b")
			lock := keyOn(2, "lock")
			for kind, fn := range kinds {
				for _, tc := range []struct {
					lose, conflict bool
					wantErr        error
					wantRuns       int
				}{{false, false, nil, 1}, {false, true, nil, 2}, {true, false, client.ErrFenced, 1}, {true, true, client.ErrFenced, 1}} {
					name := fmt.Sprintf("%s on shards %v, %+v", kind, shards, tc)
					put(a)
					put(b)

					f, runs := acquireFence(t, cl, lock), 0
					_, err := cl.Transact(t.Context(), func(tx *client.Tx) error {
						runs++
						_, err := tx.Get(a)
						if runs == 1 && tc.conflict {
							put(a)
						}
						if runs == 1 && tc.lose {
							err = errors.Join(err, cl.ReleaseLock(t.Context(), lock, f.Token))
						}
						return errors.Join(err, fn(tx, f, a, b))
					})
					if !errors.Is(err, tc.wantErr) {
						t.Fatalf("%s: got %v", name, err)
					}
					// Without a lost lock, an old first read may cost another attempt.
					if runs < tc.wantRuns || (tc.lose && runs > tc.wantRuns) {
						t.Errorf("%s: the function ran %d times", name, runs)
					}

					if !tc.lose {
						if err := cl.ReleaseLock(t.Context(), lock, f.Token); err != nil {
							t.Fatal(err)
						}
						continue
					}
					for _, key := range []string{a, b} {
						if kv, err := cl.Get(t.Context(), key); err != nil || string(kv.Value) != "v" {
							t.Errorf("%s: %s is %q, %v; want it unchanged", name, key, kv.Value, err)
						}
					}
				}
			}
		}
	})
}

// TestTransactFenceEdgeCases: a fence counts in an otherwise empty transaction, counts once however often it is given,
// and fails the commit if it is invalid.
func TestTransactFenceEdgeCases(t *testing.T) {
	runInCluster(t, sim.Config{Nodes: 1, Shards: 2}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{})
		defer done()
		f := acquireFence(t, cl, "lock")

		for _, writes := range []int{0, 300} { // a transaction has at most 256 fences
			for token, want := range map[uint64]error{f.Token: nil, f.Token - 1: client.ErrFenced, 0: client.ErrInvalid} {
				_, err := cl.Transact(t.Context(), func(tx *client.Tx) error {
					_ = tx.Fence(f.Lock, token) // an ignored error must not disable the fence
					for i := range writes {
						if err := tx.Put(fmt.Sprint(i), nil, client.WithFence(f.Lock, f.Token)); err != nil {
							return err
						}
					}
					return nil
				})
				if !errors.Is(err, want) {
					t.Errorf("%d writes with token %d: got %v, want %v", writes, token, err, want)
				}
			}
		}
	})
}

// TestReadOnlyFencesHoldTogether: a read-only transaction fails if it loses one lock before it gets another.
func TestReadOnlyFencesHoldTogether(t *testing.T) {
	runInCluster(t, sim.Config{Nodes: 1}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{})
		defer done()
		first, predecessor := acquireFence(t, cl, "first"), acquireFence(t, cl, "second")
		queued, err := cl.AcquireLock(t.Context(), "second", client.LockRequest{TTL: time.Hour})
		if err != nil {
			t.Fatal(err)
		}

		var releasing sync.WaitGroup
		defer releasing.Wait()
		releasing.Go(func() {
			time.Sleep(time.Second)
			for _, f := range []client.Fence{first, predecessor} {
				if err := cl.ReleaseLock(t.Context(), f.Lock, f.Token); err != nil {
					t.Error(err)
				}
			}
		})

		_, err = cl.Transact(t.Context(), func(tx *client.Tx) error {
			return errors.Join(tx.Fence(first.Lock, first.Token), tx.Fence("second", queued.Token))
		})
		if !errors.Is(err, client.ErrFenced) {
			t.Errorf("got %v, want ErrFenced", err)
		}
	})
}

// TestIncrementFenced: an increment counts only while all its locks are held.
func TestIncrementFenced(t *testing.T) {
	runInCluster(t, sim.Config{Nodes: 1, Shards: 2}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{})
		defer done()
		key := keyOnShard(t, cl, 1)
		near, far := acquireFence(t, cl, key), acquireFence(t, cl, keyOnShard(t, cl, 2))
		if sum, err := cl.IncrementFenced(t.Context(), key, 5, near, far); sum != 5 || err != nil {
			t.Errorf("with both locks: got %d, %v; want 5", sum, err)
		}

		for _, lost := range []client.Fence{far, near} {
			if err := cl.ReleaseLock(t.Context(), lost.Lock, lost.Token); err != nil {
				t.Fatal(err)
			}
			if _, err := cl.IncrementFenced(t.Context(), key, 1, near, lost); !errors.Is(err, client.ErrFenced) {
				t.Errorf("without the lock %q: got %v, want ErrFenced", lost.Lock, err)
			}
		}

		if sum, err := cl.Increment(t.Context(), key, 0); sum != 5 || err != nil {
			t.Errorf("the counter is %d, %v; want 5", sum, err)
		}
	})
}
