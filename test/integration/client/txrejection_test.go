package client_test

import (
	"errors"
	"math"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/integration/sim"
)

func errorOf[T any](_ T, err error) error { return err }

// rejectedCalls returns calls that fail, by method and cause.
func rejectedCalls(q *concurrency.Queue, ackedID string) map[string]func(*client.Tx) error {
	longKey := strings.Repeat("k", client.MaxKeySize+2)
	return map[string]func(*client.Tx) error{
		"Put: TTL":       func(tx *client.Tx) error { return tx.Put("k", nil, client.WithTTL(time.Millisecond)) },
		"Put: key":       func(tx *client.Tx) error { return tx.Put("", nil) },
		"Put: size":      func(tx *client.Tx) error { return tx.Put("k", make([]byte, client.MaxValueSize+1)) },
		"Put: option":    func(tx *client.Tx) error { return tx.Put("k", nil, client.CreateOnly()) },
		"Put: fence":     func(tx *client.Tx) error { return tx.Put("k", nil, client.WithFence("lock", 0)) },
		"Delete: key":    func(tx *client.Tx) error { return tx.Delete(longKey) },
		"Get: key":       func(tx *client.Tx) error { return errorOf(tx.Get("")) },
		"GetMany: key":   func(tx *client.Tx) error { return errorOf(tx.GetMany([]string{"k", ""})) },
		"Range: limit":   func(tx *client.Tx) error { return firstError(tx.Range(client.Limit(-1))) },
		"Range: bound":   func(tx *client.Tx) error { return firstError(tx.Range(client.From(longKey))) },
		"Range: option":  func(tx *client.Tx) error { return firstError(tx.Range(client.Stale())) },
		"Fence: token":   func(tx *client.Tx) error { return tx.Fence("lock", 0) },
		"Reject: anyway": func(tx *client.Tx) error { return tx.Reject(client.ErrRefused) },

		"Increment: bounds": func(tx *client.Tx) error { return tx.Increment("k", 1, client.Min(2), client.Max(1)) },
		"Increment: overflow": func(tx *client.Tx) error {
			return errors.Join(tx.Increment("k", math.MaxInt64), tx.Increment("k", math.MaxInt64))
		},
		"Increment: second TTL": func(tx *client.Tx) error {
			return errors.Join(tx.Increment("k", 1), tx.Increment("k", 1, client.WithTTL(time.Hour)))
		},

		"PushTx: priority":   func(tx *client.Tx) error { return q.PushTx(tx, nil, concurrency.Priority(-1)) },
		"AckTx: ID":          func(tx *client.Tx) error { return q.AckTx(tx, "nonsense") },
		"AckTx: not taken":   func(tx *client.Tx) error { return q.AckTx(tx, ackedID) },
		"PushJobTx: name":    func(tx *client.Tx) error { return errorOf(q.PushJobTx(tx, "", nil)) },
		"ReplaceJobTx: time": func(tx *client.Tx) error { return errorOf(q.ReplaceJobTx(tx, "job", nil, concurrency.PushDelay(-1))) },
		"CancelJobTx: name":  func(tx *client.Tx) error { return errorOf(q.CancelJobTx(tx, "\xff")) },
		"PutJobTx: name":     func(tx *client.Tx) error { return errorOf(q.PutJobTx(tx, "", nil)) },
		"GetJobTx: name":     func(tx *client.Tx) error { return errorOf(q.GetJobTx(tx, "")) },
	}
}

// TestRejectedCallFailsTransaction: after any failed call, a transaction commits nothing, even if its function ignores the error.
func TestRejectedCallFailsTransaction(t *testing.T) {
	runWithOneClient(t, func(t *testing.T, _ *sim.Cluster, cl *client.Client) {
		ctx := t.Context()
		session, err := concurrency.NewSession(cl)
		if err != nil {
			t.Fatal(err)
		}
		defer session.Close(ctx)
		q := session.Queue("jobs")
		pushErr := q.Push(ctx, nil)
		m, popErr := q.TryPop(ctx)
		if err := errors.Join(pushErr, popErr, q.Ack(ctx, m.ID)); err != nil {
			t.Fatal(err)
		}

		for name, call := range rejectedCalls(q, m.ID) {
			var callErr error
			_, err := cl.Transact(ctx, func(tx *client.Tx) error {
				_ = tx.Put("before/"+name, nil)
				callErr = call(tx)
				return tx.Put("after/"+name, nil)
			})
			if callErr == nil || err == nil || !errors.Is(callErr, err) {
				t.Errorf("%s: the call returned %v, and Transact %v: want the same error", name, callErr, err)
			}
			if res, err := cl.GetMany(ctx, []string{"before/" + name, "after/" + name}); len(res.KVs) > 0 || err != nil {
				t.Errorf("%s: got %d committed keys and error %v, want none", name, len(res.KVs), err)
			}
		}
	})
}

// TestEveryTxCallHasRejection: rejectedCalls covers each method of Tx that can fail, and each method of Queue that takes a Tx.
func TestEveryTxCallHasRejection(t *testing.T) {
	covered := map[string]bool{"Context": true, "AssumeMissing": true} // these fail only after the attempt
	for name := range rejectedCalls(nil, "") {
		method, _, _ := strings.Cut(name, ":")
		covered[method] = true
	}

	txType := reflect.TypeFor[*client.Tx]()
	for _, receiver := range []reflect.Type{txType, reflect.TypeFor[*concurrency.Queue]()} {
		for method := range receiver.Methods() {
			for in := range method.Type.Ins() {
				if in == txType && !covered[method.Name] {
					t.Errorf("rejectedCalls lacks %v.%s", receiver, method.Name)
				}
			}
		}
	}
}

// TestFailedReadFailsTransaction: a missing key is a result, but a function that takes a failed read for one commits nothing.
func TestFailedReadFailsTransaction(t *testing.T) {
	runInCluster(t, sim.Config{Nodes: 1}, func(t *testing.T, c *sim.Cluster) {
		ctx := t.Context()
		admin := c.EnableAccessControl(ctx)
		grant := []client.Permission{{Kind: "read", Prefix: "own/"}, {Kind: "write", Prefix: "own/"}}
		_, roleErr := admin.Admin().UpdateRole(ctx, client.RoleChange{Name: "own", RawPrefixes: true, Grant: grant})
		user, err := admin.Admin().UpdateUser(ctx, client.UserChange{Name: "app", Create: true, AddRoles: []string{"own"}, Token: new(client.NewToken)})
		if err := errors.Join(roleErr, err); err != nil {
			t.Fatal(err)
		}

		cl := c.Connect("app", client.Config{Token: user.Token})
		for key, want := range map[string]error{"own/missing": nil, "secret": client.ErrDenied} {
			_, err := cl.Transact(ctx, func(tx *client.Tx) error {
				kv, _ := tx.Get(key)
				return tx.Put("own/copy", kv.Value)
			})
			if !errors.Is(err, want) {
				t.Errorf("%s: got %v, want %v", key, err, want)
			}
		}
	})
}

// TestKeepTTLAfterOwnWrite: in a transaction, KeepTTL keeps the TTL that the previous write of the key has left.
func TestKeepTTLAfterOwnWrite(t *testing.T) {
	runWithOneClient(t, func(t *testing.T, _ *sim.Cluster, cl *client.Client) {
		for name, tc := range map[string]struct {
			write func(*client.Tx) error
			want  time.Duration
		}{
			"new TTL":  {func(tx *client.Tx) error { return tx.Put("k", nil, client.WithTTL(time.Minute)) }, time.Minute},
			"kept TTL": {func(tx *client.Tx) error { return tx.Put("k", nil, client.KeepTTL()) }, time.Hour},
			"no TTL":   {func(tx *client.Tx) error { return tx.Put("k", nil) }, 0},
			"deleted":  {func(tx *client.Tx) error { return tx.Delete("k") }, 0},
		} {
			_, putErr := cl.Put(t.Context(), "k", nil, client.WithTTL(time.Hour))
			_, txErr := cl.Transact(t.Context(), func(tx *client.Tx) error { return errors.Join(tc.write(tx), tx.Put("k", nil, client.KeepTTL())) })
			kv, err := cl.Get(t.Context(), "k")
			if err := errors.Join(putErr, txErr, err); err != nil {
				t.Fatal(err)
			}

			var got time.Duration
			if kv.Expiry != nil {
				got = kv.Expiry.TTL
			}
			if got != tc.want {
				t.Errorf("%s: got TTL %v, want %v", name, got, tc.want)
			}
		}
	})
}
