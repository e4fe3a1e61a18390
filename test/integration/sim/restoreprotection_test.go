package sim

import (
	"errors"
	"slices"
	"testing"
	"testing/synctest"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/proto/level"
)

// fillSource gives a cluster a key, a quota and a keyspace.
func fillSource(t *testing.T, cl *client.Client) {
	t.Helper()
	put(t, cl, "a/secret", "hunter2")
	noError(t, errorOf(cl.Admin().SetQuota(t.Context(), client.QuotaChange{Prefix: "a/", Keys: new(uint64(9))})))
	noError(t, errorOf(cl.Admin().CreateKeyspace(t.Context(), "events", 0 /* shard */)))
}

// wantFilled checks that a cluster has the state of fillSource.
func wantFilled(t *testing.T, cl *client.Client) {
	t.Helper()
	noError(t, errorOf(cl.Get(t.Context(), "a/secret")))
	if quotas, err := cl.Admin().Quotas(t.Context()); len(quotas) != 1 {
		t.Errorf("got the quotas %+v (%v), want one", quotas, err)
	}
	clusterMap, err := cl.Admin().LatestClusterMap(t.Context())
	noError(t, err)
	if !slices.ContainsFunc(clusterMap.Spaces, func(s client.Keyspace) bool { return s.Name == "events" }) {
		t.Errorf("got the keyspaces %+v, want events", clusterMap.Spaces)
	}
}

func readSecret(t *testing.T, c *Cluster, token string) error {
	cl := c.Connect("reader", client.Config{Token: token})
	defer func() { _ = cl.Close() }()
	return errorOf(cl.Get(t.Context(), "a/secret"))
}

func wantNeedsCredentials(t *testing.T, c *Cluster) {
	t.Helper()
	if err := readSecret(t, c, "" /* token */); !errors.Is(err, client.ErrUnauthenticated) {
		t.Errorf("a read without credentials: got %v, want ErrUnauthenticated", err)
	}
}

// letAnonymousRead gives callers without credentials access to all keys.
func letAnonymousRead(t *testing.T, admin *client.Client) {
	t.Helper()
	noError(t, errorOf(admin.Admin().UpdateRole(t.Context(), client.RoleChange{Name: "public", RawPrefixes: true, Grant: []client.Permission{{Kind: "read"}}})))
	noError(t, errorOf(admin.Admin().UpdateUser(t.Context(), client.UserChange{Name: "anonymous", Create: true, AddRoles: []string{"public"}})))
}

// A client that cannot restore the users of a backup restores nothing, unless it asks for the keys alone.
func TestRestoreStopsWithoutUsers(t *testing.T) {
	store := archive.New(archive.FolderStore(t.TempDir()))
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		east, _ := startAtLevel(t, level.Newest)
		_, to := startAtLevel(t, level.Newest)
		root := east.EnableAccessControl(ctx)
		fillSource(t, root)
		base := backUp(t, root, store)

		if _, err := store.Restore(ctx, to, base, archive.RestoreOptions{}); !errors.Is(err, archive.ErrNeedsAdministrator) {
			t.Errorf("got %v, want ErrNeedsAdministrator", err)
		}
		if keys := allKeys(t, to); len(keys) > 0 {
			t.Errorf("a client without credentials has read %v", keys)
		}

		noError(t, errorOf(store.Restore(ctx, to, base, archive.RestoreOptions{KeysOnly: true})))
		noError(t, errorOf(to.Get(ctx, "a/secret")))
		if _, err := store.Restore(ctx, to, base, archive.RestoreOptions{}); !errors.Is(err, archive.ErrUnprotected) {
			t.Errorf("a rerun: got %v, want ErrUnprotected", err)
		}
	})
}

// A restore into a cluster with its own users keeps its administrator, and enables authentication before the first key. Neither its
// resumption nor a rerun brings back a token that has been revoked meanwhile.
func TestRestoreAddsUsersFirst(t *testing.T) {
	store := archive.New(archive.FolderStore(t.TempDir()))
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		east, _ := startAtLevel(t, level.Newest)
		west, _ := startAtLevel(t, level.Newest)
		from, to := east.EnableAccessControl(ctx), west.EnableAccessControl(ctx)
		letAnonymousRead(t, to)
		noError(t, errorOf(to.Admin().SetAccessMode(ctx, client.AccessOff)))
		fillSource(t, from)
		newUser(t, east, from, "shop", client.Permission{Kind: "read"})
		var tokens [2]client.AccessChanged
		for i := range tokens {
			var err error
			tokens[i], err = from.Admin().CreateToken(ctx, "shop", client.NewToken{})
			noError(t, err)
		}

		base := interruptRestore(t, from, to, store, archive.RestoreOptions{})
		wantNeedsCredentials(t, west)
		noError(t, errorOf(to.Admin().RevokeToken(ctx, tokens[0].TokenID)))

		for _, run := range []string{"resumed", "repeated"} {
			noError(t, errorOf(store.Restore(ctx, to, base, archive.RestoreOptions{})))
			wantFilled(t, to)
			wantNeedsCredentials(t, west)
			if err := readSecret(t, west, tokens[0].Token); !errors.Is(err, client.ErrUnauthenticated) {
				t.Errorf("%s: a read with the revoked token: got %v, want ErrUnauthenticated", run, err)
			}
			noError(t, readSecret(t, west, tokens[1].Token))
		}
	})
}

// The backup of a cluster without authentication needs no administrator for its quotas and keyspaces, and never opens a cluster.
func TestRestoreOfOpenCluster(t *testing.T) {
	store := archive.New(archive.FolderStore(t.TempDir()))
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		east, from := startAtLevel(t, level.Newest)
		fillSource(t, from)
		_, open := startAtLevel(t, level.Newest)
		noError(t, errorOf(store.Restore(ctx, open, backUp(t, from, store), archive.RestoreOptions{})))
		wantFilled(t, open)

		root := east.EnableAccessControl(ctx)
		letAnonymousRead(t, root)
		noError(t, errorOf(root.Admin().SetAccessMode(ctx, client.AccessObserve)))
		put(t, root, "later", "1")
		west, _ := startAtLevel(t, level.Newest)
		secured := west.EnableAccessControl(ctx)
		noError(t, errorOf(store.Restore(ctx, secured, backUp(t, root, store), archive.RestoreOptions{})))
		wantFilled(t, secured)
		wantNeedsCredentials(t, west)
	})
}

// A restore stops before any key if a role in the backup would take away its administrator's permissions.
func TestRestoreKeepsAdministrator(t *testing.T) {
	store := archive.New(archive.FolderStore(t.TempDir()))
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		east, _ := startAtLevel(t, level.Newest)
		west, _ := startAtLevel(t, level.Newest)
		from, root := east.EnableAccessControl(ctx), west.EnableAccessControl(ctx)
		fillSource(t, from)
		newUser(t, east, from, "ops", client.Permission{Kind: "view"})
		ops := newUser(t, west, root, "ops", client.Permission{Kind: "admin"})
		base := backUp(t, from, store)

		_, err := store.Restore(ctx, ops, base, archive.RestoreOptions{})
		if !errors.Is(err, client.ErrRefused) {
			t.Fatalf("got %v, want ErrRefused", err)
		}
		wantTexts(t, err.Error(), "lock out ops")
		noError(t, errorOf(store.Restore(ctx, root, base, archive.RestoreOptions{})))
		wantFilled(t, root)
	})
}

// A cluster that is restored from its own backup keeps its users, which are newer.
func TestRestoreIntoSource(t *testing.T) {
	store := archive.New(archive.FolderStore(t.TempDir()))
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		c, _ := startAtLevel(t, level.Newest)
		root := c.EnableAccessControl(ctx)
		put(t, root, "a/secret", "hunter2")
		token, err := root.Admin().CreateToken(ctx, "root", client.NewToken{})
		noError(t, err)
		base := backUp(t, root, store)
		noError(t, errorOf(root.Admin().RevokeToken(ctx, token.TokenID)))
		noError(t, errorOf(root.Delete(ctx, "a/secret")))

		noError(t, errorOf(store.Restore(ctx, root, base, archive.RestoreOptions{DiscardHistory: true})))
		if err := readSecret(t, c, token.Token); !errors.Is(err, client.ErrUnauthenticated) {
			t.Errorf("a read with the revoked token: got %v, want ErrUnauthenticated", err)
		}
	})
}
