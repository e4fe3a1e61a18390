package sim

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/encoding/protojson"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/internal/mirror"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
)

const month = 30 * 24 * time.Hour

// awaitRejection waits until the mirror has exited instead of destroying data.
func (m *runningMirror) awaitRejection() {
	m.t.Helper()
	time.Sleep(time.Minute)
	m.stop()
	if reports, err := m.reportsAndError(); !errors.Is(err, mirror.ErrWouldReplace) {
		m.t.Fatalf("the mirror exited with %v, want ErrWouldReplace; it reported %q", err, reports)
	}
}

// seedAccess restores a backup of users through a cluster's admin socket.
func seedAccess(ctx context.Context, c *Cluster, backup []byte) error {
	records := new(kvdpb.AccessRecords)
	if err := protojson.Unmarshal(backup, records); err != nil {
		return err
	}
	socket := kvdpb.NewAccessClient(c.connToAddr(net.JoinHostPort(c.Names()[0], AdminPort)))
	_, err := socket.ChangeAccess(ctx, &kvdpb.ChangeAccessRequest{Change: &kvdpb.AccessChange{What: &kvdpb.AccessChange_Restore{Restore: records}}})
	return err
}

// putLeased writes a key twice with a new lease in its slot, and returns the lease.
func putLeased(t *testing.T, c *client.Client, key string, ttl time.Duration) uint64 {
	t.Helper()
	lease, err := c.Grant(t.Context(), ttl, client.ForLock(key))
	noError(t, err)
	for range 2 {
		_, err = c.Put(t.Context(), key, []byte("leased"), client.WithLease(lease))
		noError(t, err)
	}
	return lease
}

// wantExpiry checks that a key of putLeased has kept its version, and expires at most a minute after a deadline.
func wantExpiry(t *testing.T, c *client.Client, key string, deadline time.Time) {
	t.Helper()
	kv, err := c.Get(t.Context(), key)
	noError(t, err)
	if kv.Version != 2 {
		t.Errorf("%s has version %d, want 2", key, kv.Version)
	}
	info, err := c.LeaseState(t.Context(), kv.Lease)
	noError(t, err)
	if late := info.Left - time.Until(deadline); late < -time.Second || late > time.Minute {
		t.Errorf("%s expires %v after its deadline, want up to a minute", key, late)
	}
}

// nextIdentities returns a new fencing token and lease ID.
func nextIdentities(t *testing.T, c *client.Client) [2]uint64 {
	t.Helper()
	ticket, err := c.AcquireLock(t.Context(), "identities", client.LockRequest{TTL: time.Second, Owner: "test"})
	noError(t, err)
	noError(t, c.Revoke(t.Context(), ticket.Lease))
	return [2]uint64{ticket.Token, ticket.Lease}
}

func wantNewIdentities(t *testing.T, c *client.Client, before [2]uint64) {
	t.Helper()
	if after := nextIdentities(t, c); after[0] <= before[0] || after[1] <= before[1] {
		t.Errorf("the next token and lease ID are %d, want both above %d", after, before)
	}
}

// A switchover carries over tokens, quotas, versions, TTLs and lease owners, continues the source's identities despite clock
// skew, and stops the source's administrators. A full quota does not stop the mirror.
func TestSwitchoverKeepsState(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		east, west := startTwoClusters(t, 1)
		defer west.Close()
		defer east.Close()
		east.JumpClock("n1", time.Hour)

		from := east.EnableAccessControl(ctx)
		app := newUser(t, east, from, "app", client.Permission{Kind: "write"}, client.Permission{Kind: "read"})
		reader := newUser(t, east, from, "reader", client.Permission{Kind: "backup"})
		newToken := func(user string) client.AccessChanged {
			made, err := from.Admin().CreateToken(ctx, user, client.NewToken{})
			noError(t, err)
			return made
		}
		root, revoked := newToken("root"), newToken("app")
		users, err := from.Admin().BackupAccess(ctx)
		noError(t, err)
		noError(t, seedAccess(ctx, west, users))
		to := west.Connect("admin", client.Config{Token: root.Token})

		lease := putLeased(t, app, "shop/coupon", month)
		m := startMirror(t, reader, to, mirror.Options{})
		defer m.stop()
		_, err = from.Admin().SetQuota(ctx, client.QuotaChange{Prefix: "shop/", Keys: new(uint64(1))})
		noError(t, err)
		time.Sleep(35 * time.Second)
		if quotas, err := to.Admin().Quotas(ctx); len(quotas) != 1 || !quotas[0].Full {
			t.Fatalf("the standby has the quotas %+v (%v), want a full one", quotas, err)
		}
		_, err = from.Admin().RemoveQuota(ctx, "shop/")
		noError(t, err)
		m.awaitCopied(put(t, app, "shop/more", "1"))

		current := newToken("app")
		_, err = from.Admin().RevokeToken(ctx, revoked.TokenID)
		noError(t, err)
		_, err = app.KeepAlive(ctx, lease)
		noError(t, err)
		deadline := time.Now().Add(month)
		identities := nextIdentities(t, from)
		promoted, err := mirror.Promote(ctx, to, mirror.PromoteOptions{Source: from})
		noError(t, err)

		if len(promoted.NotCarried) != 1 || !strings.Contains(promoted.NotCarried[0], "cannot renew") {
			t.Errorf("not carried over: %q, want only the lease", promoted.NotCarried)
		}
		wantNewIdentities(t, to, identities)
		moved := west.Connect("app", client.Config{Token: current.Token})
		wantExpiry(t, moved, "shop/coupon", deadline)
		put(t, moved, "shop/last", "1")
		if _, err := west.Connect("old", client.Config{Token: revoked.Token}).Put(ctx, "x", nil); !errors.Is(err, client.ErrUnauthenticated) {
			t.Errorf("a put with the revoked token returned %v, want ErrUnauthenticated", err)
		}

		if _, err := from.Put(ctx, "x", nil); !errors.Is(err, client.ErrDenied) {
			t.Errorf("an administrator's put into the demoted source returned %v, want ErrDenied", err)
		}
		if _, err := moved.Txn(ctx, client.Txn{Then: []client.Op{client.OpCopy(client.KeyValue{Key: "x", Version: 9})}}); !errors.Is(err, client.ErrDenied) {
			t.Errorf("setting a version without the admin role returned %v, want ErrDenied", err)
		}
		if _, err := moved.Grant(ctx, month, client.CopyFor("root")); !errors.Is(err, client.ErrDenied) {
			t.Errorf("copying a lease without the admin role returned %v, want ErrDenied", err)
		}
	})
}

// TTLs survive renewals, an outage of the mirror and the loss of the source, and their leases do not pile up. Failing back does
// not discard the writes that never reached the standby.
func TestFailoverKeepsTTLs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		east, west := startTwoClusters(t, 1)
		defer west.Close()
		defer east.Close()
		east.JumpClock("n1", time.Hour)
		from, to := east.Connect("app", client.Config{}), west.Connect("app", client.Config{})
		const slidingTTL = 100 * time.Second
		sliding := putLeased(t, from, "sliding", slidingTTL)
		renew := func(times int) {
			for range times {
				time.Sleep(slidingTTL / 2)
				_, err := from.KeepAlive(ctx, sliding)
				noError(t, err)
			}
		}
		putLeased(t, from, "coupon", month)
		deadline := time.Now().Add(month)
		revoked := putLeased(t, from, "revoked", month)

		time.Sleep(40 * time.Second) // the first copy of the sliding lease is too short to be renewed
		m := startMirror(t, from, to, mirror.Options{})
		defer func() { m.stop() }()
		renew(2)
		noError(t, from.Revoke(ctx, revoked))
		renew(1)
		compareKeys(t, from, to)
		if leases, err := to.Leases(ctx); len(leases) != 2 {
			t.Errorf("the standby has the leases %+v (%v), want 2", leases, err)
		}

		m.stop()
		renew(3)
		m.start()
		m.awaitCopied(put(t, from, "mirrored", "1"))
		wantExpiry(t, to, "sliding", time.Now().Add(slidingTTL))

		m.stop()
		put(t, from, "unmirrored", "1")
		time.Sleep(slidingTTL + time.Minute)
		identities := nextIdentities(t, from)
		_, err := mirror.Promote(ctx, to, mirror.PromoteOptions{})
		noError(t, err)
		wantNewIdentities(t, to, identities)
		wantExpiry(t, to, "coupon", deadline)
		if keys := allKeys(t, to); len(keys) != 2 {
			t.Errorf("the standby has %v, want coupon and mirrored", keys)
		}
		startMirror(t, to, from, mirror.Options{}).awaitRejection()
	})
}

// A recovery names the standby, which keeps the writes that the source has lost.
func TestMirrorAfterRecovery(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		east, west := Start(t, Config{Nodes: 3, Shards: 1}), Start(t, Config{Nodes: 1, Shards: 1})
		defer west.Close()
		defer east.Close()
		east.WaitReady(recoverTimeout, east.Names()...)
		from, to := east.Connect("app", client.Config{}), west.Connect("app", client.Config{})
		for i := range 5 {
			put(t, from, fmt.Sprint("old", i), "1")
		}
		m := startMirror(t, from, to, mirror.Options{})
		defer m.stop()
		time.Sleep(5 * time.Second)

		east.StopNode("n3")
		m.awaitCopied(put(t, from, "new", "1"))
		identities := nextIdentities(t, from)
		east.Crash("n1")
		east.Crash("n2")
		east.StartNode("n3")
		time.Sleep(quietTime)
		operator := east.Connect("operator", client.Config{})
		plan, err := operator.Admin().PlanRecovery(timeoutContext(t, recoverTimeout))
		noError(t, err)
		if !slices.ContainsFunc(plan.Copies, func(c client.DataCopy) bool { return c.Kind == "standby" && c.Name == "west" }) {
			t.Errorf("the plan names %+v, want the standby west", plan.Copies)
		}
		noError(t, operator.Admin().Recover(timeoutContext(t, recoverTimeout), plan))
		wantNewIdentities(t, operator, identities)

		m.awaitRejection()
		put(t, operator, "new", allKeys(t, to)["new"])
		m.start()
		defer m.stop()
		m.awaitCopied(put(t, operator, "newer", "1"))
		if got := allKeys(t, to)["new"]; got != "1" {
			t.Errorf("the refilled key has the value %q, want 1", got)
		}
	})
}

// A restore carries over the TTLs in the base and in later changes, drops sessions and expired keys, and reuses no identity.
func TestRestoreKeepsTTLs(t *testing.T) {
	store := archive.New(archive.FolderStore(t.TempDir()))
	synctest.Test(t, func(t *testing.T) {
		east, west := startTwoClusters(t, 1)
		defer west.Close()
		defer east.Close()
		from, to := east.Connect("app", client.Config{}), west.Connect("app", client.Config{})
		start := time.Now()
		putLeased(t, from, "base", month)
		putLeased(t, from, "expired", 70*time.Second)
		putLeased(t, from, "session", time.Minute)
		renewed := putLeased(t, from, "renewed", month)
		_, err := from.Put(t.Context(), fmt.Sprintf("lock/%x", renewed), nil, client.WithLease(renewed))
		noError(t, err)
		base := backUp(t, from, store)

		ctx, stop := context.WithCancel(t.Context())
		var following sync.WaitGroup
		following.Go(func() { _ = store.Follow(ctx, from, archive.FollowOptions{}) })
		time.Sleep(21 * time.Second)
		later := time.Now()
		_, err = from.KeepAlive(ctx, renewed)
		noError(t, err)
		put(t, from, "flush", "1")
		time.Sleep(time.Second)
		revoked := putLeased(t, from, "revoked later", month)
		options := archive.RestoreOptions{Revision: put(t, from, "last", "1")}
		time.Sleep(time.Second)
		noError(t, from.Revoke(ctx, revoked))
		time.Sleep(time.Minute)
		stop()
		following.Wait()
		identities := nextIdentities(t, from)

		base, options.Segments, err = store.PlanRestore(t.Context(), base.Cluster, options.Revision)
		noError(t, err)
		for _, repeated := range []bool{false, true} {
			done, err := store.Restore(t.Context(), to, base, options)
			noError(t, err)
			if want := (archive.RestoreResult{KeyCount: 5, SkippedLeased: 3, Revision: options.Revision, Unchanged: repeated}); done != want {
				t.Errorf("restored %+v, want %+v", done, want)
			}
		}
		if keys := allKeys(t, to); len(keys) != 5 {
			t.Errorf("the cluster has %v, want 5 keys", keys)
		}
		wantExpiry(t, to, "base", start.Add(month))
		wantExpiry(t, to, "renewed", later.Add(month))
		wantExpiry(t, to, "revoked later", later.Add(month))
		wantNewIdentities(t, to, identities)
	})
}

// If a restore fails after it has opened the cluster, a rerun still gives keys their shared lease, except those that
// clients have rewritten. A base whose TTLs are missing fails verification.
func TestRestoreResumesTTLs(t *testing.T) {
	dir := t.TempDir()
	store := archive.New(archive.FolderStore(dir))
	synctest.Test(t, func(t *testing.T) {
		_, from := startAtLevel(t, level.Newest)
		_, to := startAtLevel(t, level.Newest)
		noError(t, errorOf(from.Put(t.Context(), "rewritten", nil, client.WithLease(putLeased(t, from, "coupon", month)))))
		deadline := time.Now().Add(month)
		base := backUp(t, from, store)

		mounted := filepath.Join(dir, base.Cluster)
		unmount := sync.OnceFunc(func() { noError(t, os.Rename(mounted, mounted+".away")) })
		if _, err := store.Restore(t.Context(), to, base, archive.RestoreOptions{KeysOnly: true, Progress: func(uint64) { unmount() }}); err == nil {
			t.Fatal("the restore succeeded without its files")
		}
		noError(t, os.Rename(mounted+".away", mounted))
		written := put(t, to, "rewritten", "new")
		if _, err := store.Restore(t.Context(), to, base, archive.RestoreOptions{}); !errors.Is(err, client.ErrRefused) {
			t.Errorf("a restore into the used cluster returned %v, want ErrRefused", err)
		}
		wantExpiry(t, to, "coupon", deadline)
		wantLeaseCount(t, to, 1)
		if kv, err := to.Get(t.Context(), "rewritten"); kv.ModRevision != written {
			t.Errorf("the rewritten key is %+v (%v), want revision %d", kv, err, written)
		}

		noError(t, os.RemoveAll(filepath.Join(mounted, "leases")))
		if err := store.VerifyBase(t.Context(), base, nil); !errors.As(err, new(*archive.CorruptError)) {
			t.Errorf("verifying a base without its TTLs returned %v, want a CorruptError", err)
		}
	})
}
