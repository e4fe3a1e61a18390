package sim

import (
	"errors"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
)

// duringGrant grants a lease, and calls use with its ID while the grant is in the log, but not yet applied. Syncs must
// take longer than 20 ms.
func duringGrant(t *testing.T, owner *client.Client, lock string, use func(lease uint64) error) (lease uint64, useErr error) {
	t.Helper()

	// Lease IDs come from the clock, so two earlier ones predict the third.
	ticker := time.NewTicker(time.Second)
	defer ticker.Stop()
	grant := func() uint64 {
		lease, err := owner.Grant(t.Context(), time.Minute, client.ForLock(lock))
		noError(t, err)
		<-ticker.C
		return lease
	}
	<-ticker.C
	first := grant()
	next := 2*grant() - first

	used := make(chan error, 1)
	time.AfterFunc(20*time.Millisecond, func() { used <- use(next) })
	if lease := grant(); lease != next {
		t.Fatalf("got lease %x, want %x", lease, next)
	}
	return next, <-used
}

// TestRevokeDuringGrant: a user cannot revoke another user's lease whose grant is in the log, but not yet applied.
func TestRevokeDuringGrant(t *testing.T) {
	withSettledCluster(t, Config{Shards: 1}, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
		admin := c.EnableAccessControl(timeoutContext(t, recoverTimeout))
		other := newUser(t, c, admin, "other", client.Permission{Kind: "write"})
		_, err := other.Grant(t.Context(), time.Minute, client.ForLock("lock"))
		noError(t, err)
		put(t, admin, "connected", "x")

		c.setSyncDelays(100 * time.Millisecond)
		defer c.setSyncDelays(0)
		lease, err := duringGrant(t, admin, "lock", func(lease uint64) error { return other.Revoke(t.Context(), lease) })
		if !errors.Is(err, client.ErrLeaseNotFound) {
			t.Errorf("got %v, want ErrLeaseNotFound", err)
		}
		_, err = admin.KeepAlive(t.Context(), lease)
		noError(t, err)
	})
}

// TestUseLeaseDuringGrant: a user cannot attach keys or locks to another user's lease whose grant is in the log, but not
// yet applied.
func TestUseLeaseDuringGrant(t *testing.T) {
	withSettledCluster(t, Config{Shards: 2}, func(t *testing.T, c *Cluster, _ *client.Client, m *client.Map) {
		ctx, admin := t.Context(), c.EnableAccessControl(timeoutContext(t, recoverTimeout))
		other := newUser(t, c, admin, "other", client.Permission{Kind: "write"}, client.Permission{Kind: "lock"})
		local, remote := tagOnShard(m, 1), tagOnShard(m, 2)
		put(t, other, remote, "x")
		put(t, admin, local, "x")
		c.setSyncDelays(100 * time.Millisecond)
		defer c.setSyncDelays(0)

		for name, use := range map[string]func(lease uint64) (any, error){
			"local put":  func(lease uint64) (any, error) { return other.Put(ctx, local, nil, client.WithLease(lease)) },
			"remote put": func(lease uint64) (any, error) { return other.Put(ctx, remote, nil, client.WithLease(lease)) },
			"remote txn": func(lease uint64) (any, error) {
				return other.Txn(ctx, client.Txn{Then: []client.Op{client.OpPut(remote, nil, client.WithLease(lease))}})
			},
			"lock": func(lease uint64) (any, error) {
				return other.AcquireLock(ctx, local, client.LockRequest{Lease: lease})
			},
			"renew": func(lease uint64) (any, error) { return other.KeepAlive(ctx, lease) },
		} {
			ownLease, err := other.Grant(ctx, time.Minute, client.ForLock(local))
			noError(t, err)
			_, err = use(ownLease)
			noError(t, err)

			_, err = duringGrant(t, admin, local, func(lease uint64) error {
				_, err := use(lease)
				return err
			})
			if !errors.Is(err, client.ErrLeaseNotFound) {
				t.Errorf("%s: got %v, want ErrLeaseNotFound", name, err)
			}
		}
	})
}

// TestReleaseDuringAcquire: a user cannot release another user's lock whose request is in the log, but not yet applied.
func TestReleaseDuringAcquire(t *testing.T) {
	withSettledCluster(t, Config{Shards: 1}, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
		ctx, admin := t.Context(), c.EnableAccessControl(timeoutContext(t, recoverTimeout))
		other := newUser(t, c, admin, "other", client.Permission{Kind: "lock"})
		_, err := other.AcquireLock(ctx, "connected", client.LockRequest{TTL: time.Minute})
		noError(t, err)
		put(t, admin, "connected", "x")
		c.setSyncDelays(100 * time.Millisecond)
		defer c.setSyncDelays(0)

		// Tokens come from the clock, so two earlier ones predict the third.
		ticker := time.NewTicker(time.Second)
		defer ticker.Stop()
		acquire := func() uint64 {
			grant, err := admin.AcquireLock(ctx, "lock", client.LockRequest{TTL: time.Minute, Shared: true})
			noError(t, err)
			<-ticker.C
			return grant.Token
		}
		<-ticker.C
		first := acquire()
		next := 2*acquire() - first

		released := make(chan error, 1)
		time.AfterFunc(20*time.Millisecond, func() { released <- other.ReleaseLock(ctx, "lock", next) })
		if token := acquire(); token != next {
			t.Fatalf("got token %x, want %x", token, next)
		}
		if err := <-released; !errors.Is(err, client.ErrNotHeld) && !errors.Is(err, client.ErrDenied) {
			t.Errorf("got %v, want ErrNotHeld or ErrDenied", err)
		}
		noError(t, admin.ReleaseLock(ctx, "lock", next))
	})
}

// TestRetryAfterLeaseIsGone: the retry of an executed write succeeds, although its lease or ticket no longer exists.
func TestRetryAfterLeaseIsGone(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 2}, func(t *testing.T, c *Cluster, _ *client.Client, m *client.Map) {
		ctx, admin := t.Context(), c.EnableAccessControl(timeoutContext(t, recoverTimeout))
		worker := newUser(t, c, admin, "worker", client.Permission{Kind: "write"}, client.Permission{Kind: "lock"})
		local, remote := tagOnShard(m, 1), tagOnShard(m, 2)

		for name, write := range map[string]func(lease, token uint64) (any, error){
			"put": func(lease, _ uint64) (any, error) { return worker.Put(ctx, remote, nil, client.WithLease(lease)) },
			"acquire": func(lease, _ uint64) (any, error) {
				return worker.AcquireLock(ctx, local+"2", client.LockRequest{Lease: lease})
			},
			"release": func(_, token uint64) (any, error) { return nil, worker.ReleaseLock(ctx, local, token) },
		} {
			lease, err := worker.Grant(ctx, time.Minute, client.ForLock(local))
			noError(t, err)
			grant, err := worker.AcquireLock(ctx, local, client.LockRequest{Lease: lease})
			noError(t, err)

			revoked := make(chan error, 1)
			time.AfterFunc(100*time.Millisecond, func() { revoked <- admin.Revoke(ctx, lease) })
			err = withCompactedResult(t, c, admin, func() error {
				_, err := write(lease, grant.Token)
				return err
			})
			noError(t, <-revoked)
			if err != nil {
				t.Errorf("%s: got %v, want success", name, err)
			}
		}
	})
}
