package client_test

import (
	"errors"
	"testing"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/integration/sim"
)

func chargeNothing(*client.KeyValue) error { return nil }

// TestReadAheadConflicts: a transaction conflicts with a write to what it has read, but not to what it has only fetched.
func TestReadAheadConflicts(t *testing.T) {
	runWithOneClient(t, func(t *testing.T, _ *sim.Cluster, cl *client.Client) {
		for written, want := range map[string]int{"{t}key": 2, "{t}range/new": 2, "{t}unused": 1, "{t}unused/new": 1} {
			attempts := 0
			must(cl.Transact(t.Context(), func(tx *client.Tx) error {
				ahead := cl.Internal().ReadAhead(tx)
				for _, name := range []string{"{t}unused", "{t}key", "{t}range"} {
					ahead.Key(name, true /* needsValue */)
					ahead.Range(name+"/", name+"0", true /* needsValues */, 0 /* limit */)
				}
				if err := ahead.Fetch(chargeNothing); err != nil {
					return err
				}
				attempts++
				if attempts == 1 {
					putRevision(t, cl, written)
				}

				// A failed read fails the commit.
				_, _ = tx.Get("{t}key")
				for range tx.Range(client.From("{t}range/"), client.To("{t}range0")) {
				}
				return tx.Put("{t}result", nil)
			}))
			if attempts != want {
				t.Errorf("after a write of %s: got %d attempts, want %d", written, attempts, want)
			}
		}
	})
}

// TestReadAheadOfDeniedKey: only the read of a key needs the permission, and not its fetch.
func TestReadAheadOfDeniedKey(t *testing.T) {
	runWithOneClient(t, func(t *testing.T, c *sim.Cluster, _ *client.Client) {
		ctx := t.Context()
		admin := c.EnableAccessControl(ctx)
		revision := putRevision(t, admin, "{t}own")
		must(admin.Admin().UpdateRole(ctx, client.RoleChange{Name: "app", RawPrefixes: true, Grant: []client.Permission{{Kind: "read", Prefix: "{t}own"}}}))
		user := must(admin.Admin().UpdateUser(ctx, client.UserChange{Name: "app", Create: true, AddRoles: []string{"app"}, Token: new(client.NewToken)}))
		app := c.Connect("restricted", client.Config{Token: user.Token})

		tx := app.Internal().ReadOnlyTx(ctx, revision)
		ahead := app.Internal().ReadAhead(tx)
		ahead.Key("{t}own", true /* needsValue */)
		ahead.Key("{t}secret", true /* needsValue */)
		if err := ahead.Fetch(chargeNothing); err != nil {
			t.Fatal(err)
		}
		must(tx.Get("{t}own"))
		if _, err := tx.Get("{t}secret"); !errors.Is(err, client.ErrDenied) {
			t.Errorf("got %v, want ErrDenied", err)
		}
	})
}
