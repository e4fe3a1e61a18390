package sim

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/internal/mirror"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
)

// putTTL writes a key with a TTL, and returns it.
func putTTL(t *testing.T, c *client.Client, key string, ttl time.Duration) client.KeyValue {
	t.Helper()
	_, err := c.Put(t.Context(), key, []byte("v"), client.WithTTL(ttl))
	noError(t, err)
	kv, err := c.Get(t.Context(), key)
	noError(t, err)
	return kv
}

// wantMirroredExpiry checks that a key expires in the target up to a minute after it does in the source.
func wantMirroredExpiry(t *testing.T, from, to *client.Client, key string) {
	t.Helper()
	var left [2]time.Duration
	for i, c := range []*client.Client{from, to} {
		kv, err := c.Get(t.Context(), key)
		if err != nil {
			t.Errorf("got %v, want the key in both clusters", err)
			return
		}
		info, err := c.Admin().LeaseTTL(t.Context(), kv.Lease)
		noError(t, err)
		left[i] = info.Left
	}
	if late := left[1] - left[0]; late < 0 || late > time.Minute {
		t.Errorf("%s expires %v later in the target, want up to a minute", key, late)
	}
}

func wantLeaseCount(t *testing.T, c *client.Client, want int) {
	t.Helper()
	leases, err := c.Leases(t.Context())
	noError(t, err)
	if len(leases) != want {
		t.Errorf("the cluster has %d leases, want %d", len(leases), want)
	}
}

// TTLs reach the standby with their keys and owners, in the first copy and as changes, and need no leases there. A restart of
// the mirror rewrites none of them.
func TestMirrorStoresTTLs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		east, west := startTwoClusters(t, 1)
		defer west.Close()
		defer east.Close()
		east.JumpClock("n1", time.Hour)
		from := east.EnableAccessControl(ctx)
		app := newUser(t, east, from, "app", client.Permission{Kind: "write"}, client.Permission{Kind: "read"})
		root, err := from.Admin().CreateToken(ctx, "root", client.NewToken{})
		noError(t, err)
		users, err := from.Admin().BackupAccess(ctx)
		noError(t, err)
		noError(t, seedAccess(ctx, west, users))
		to := west.Connect("admin", client.Config{Token: root.Token})

		keys := []string{"copied", "shortened", "streamed"}
		putTTL(t, app, "copied", month)
		putTTL(t, app, "shortened", month)
		putTTL(t, app, "permanent", 10*time.Minute)
		m := startMirror(t, from, to, mirror.Options{})
		defer func() { m.stop() }()
		m.awaitCopied(put(t, app, "mark", "1"))

		putTTL(t, app, "streamed", time.Hour)
		putTTL(t, app, "longest", client.MaxLeaseTTL)
		_, err = app.SetTTL(ctx, "shortened", time.Hour)
		noError(t, err)
		_, err = app.RemoveTTL(ctx, "permanent")
		noError(t, err)
		m.awaitCopied(put(t, app, "mark", "2"))
		wantMirroredExpiry(t, from, to, "longest")
		before, err := to.GetMany(ctx, keys)
		noError(t, err)

		m.stop()
		time.Sleep(2 * time.Minute)
		m.start()
		m.awaitCopied(put(t, app, "mark", "3"))
		time.Sleep(time.Minute)
		for _, key := range keys {
			wantMirroredExpiry(t, from, to, key)
			kv, err := to.Get(ctx, key)
			noError(t, err)
			if kv.ModRevision != before.KVs[key].ModRevision {
				t.Errorf("%s was rewritten, want it unchanged", key)
			}
			if kv.Expiry == nil || kv.Expiry.Owner != "app" {
				t.Errorf("%s has the expiry %+v, want one that app owns", key, kv.Expiry)
			}
		}
		if kv, err := to.Get(ctx, "permanent"); err != nil || kv.Lease != 0 {
			t.Errorf("got %+v and %v, want a key without a TTL", kv, err)
		}
		wantLeaseCount(t, to, 0)

		// A dry run counts a key with the wrong TTL.
		m.stop()
		wrong := before.KVs["copied"]
		wrong.Expiry = &client.Expiry{At: time.Now().Add(time.Hour)}
		writeToStandby(t, to, client.OpCopy(wrong))
		diff, err := mirror.Compare(ctx, from, to)
		noError(t, err)
		if want := (mirror.Differences{Changed: 1, Same: 5}); diff != want {
			t.Errorf("the differences are %+v, want %+v", diff, want)
		}

		// The scan that repairs the TTL runs between the mirror's first two writes. A promotion does not wait for it.
		m.start()
		m.awaitCopied(put(t, app, "mark", "4"))
		m.awaitCopied(put(t, app, "mark", "5"))
		wantMirroredExpiry(t, from, to, "copied")

		promoted, err := mirror.Promote(ctx, to, mirror.PromoteOptions{Source: from})
		noError(t, err)
		if len(promoted.NotCarried) > 0 {
			t.Errorf("not carried over: %q, want nothing", promoted.NotCarried)
		}
		wantMirroredExpiry(t, from, to, "copied")
	})
}

// A key stays in the standby while a client renews its lease ID, although the change feed shows neither the lease nor renewals.
func TestMirrorTTLBecomesLease(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const ttl = 100 * time.Second
		ctx := t.Context()
		east, west := startTwoClusters(t, 1)
		defer west.Close()
		defer east.Close()
		from, to := east.Connect("app", client.Config{}), west.Connect("app", client.Config{})
		m := startMirror(t, from, to, mirror.Options{})
		defer func() { m.stop() }()
		renew := func(times int, kvs ...client.KeyValue) {
			for range times {
				time.Sleep(ttl / 2)
				for _, kv := range kvs {
					_, err := from.KeepAlive(ctx, kv.Lease)
					noError(t, err)
				}
			}
			time.Sleep(5 * time.Second)
		}

		renewed, shared := putTTL(t, from, "renewed", ttl), putTTL(t, from, "shared", ttl)
		last := putTTL(t, from, "last", month)
		m.awaitCopied(last.ModRevision)
		_, err := from.Put(ctx, "attached", nil, client.WithLease(shared.Lease))
		noError(t, err)
		renew(4, renewed, shared)
		for _, key := range []string{"renewed", "shared", "attached"} {
			wantMirroredExpiry(t, from, to, key)
		}
		wantLeaseCount(t, to, 2)

		// This key expires in the standby while the mirror is down.
		unseen := putTTL(t, from, "unseen", ttl)
		m.awaitCopied(unseen.ModRevision)
		m.stop()
		renew(4, unseen)
		m.start()
		m.awaitCopied(put(t, from, "mark", "1"))
		wantMirroredExpiry(t, from, to, "unseen")
		compareKeys(t, from, to)

		_, err = from.KeepAlive(ctx, last.Lease)
		noError(t, err)
		_, err = mirror.Promote(ctx, to, mirror.PromoteOptions{Source: from})
		noError(t, err)
		wantMirroredExpiry(t, from, to, "last")
	})
}

// TTLs do not elapse while the source is down. The mirror then extends them in the standby, and brings back what has expired.
func TestMirrorAfterSourceOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const count = 2500 // several pages
		east, west := startTwoClusters(t, 1)
		defer west.Close()
		defer east.Close()
		from, to := east.Connect("app", client.Config{}), west.Connect("app", client.Config{})
		var txn client.Txn
		for i := range count {
			txn.Then = append(txn.Then, client.OpPut(fmt.Sprint("long/", i), nil, client.WithTTL(month)))
		}
		_, err := from.Txn(t.Context(), txn)
		noError(t, err)
		m := startMirror(t, from, to, mirror.Options{})
		defer func() { m.stop() }()
		m.awaitCopied(putTTL(t, from, "short", 2*time.Minute).ModRevision)

		east.StopNode("n1")
		time.Sleep(3 * time.Minute)
		east.StartNode("n1")
		east.WaitReady(recoverTimeout, "n1")
		m.awaitCopied(put(t, from, "mark", "1"))
		time.Sleep(20 * time.Second)

		wantMirroredExpiry(t, from, to, "short")
		wantMirroredExpiry(t, from, to, "long/999")
		diff, err := mirror.Compare(t.Context(), from, to)
		noError(t, err)
		if want := (mirror.Differences{Same: count + 2}); diff != want {
			t.Errorf("the differences are %+v, want %+v", diff, want)
		}
	})
}

// After the loss of the source, a delayed message comes neither early nor over a minute late. The same holds for a key with a
// short granted lease.
func TestFailoverKeepsDelays(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const delay = 3 * time.Minute
		ctx := t.Context()
		east, west := startTwoClusters(t, 1)
		defer west.Close()
		defer east.Close()
		east.JumpClock("n1", -time.Hour)
		from, to := east.Connect("app", client.Config{}), west.Connect("app", client.Config{})
		m := startMirror(t, from, to, mirror.Options{})
		defer func() { m.stop() }()

		producer, err := concurrency.NewSession(from)
		noError(t, err)
		due := time.Now().Add(delay)
		noError(t, producer.Queue("jobs").PushWith(ctx, []byte("job"), concurrency.PushDelay(delay)))
		noError(t, producer.Close(ctx))
		putLeased(t, from, "older", time.Minute) // starts the lease that the mirror shares between sessions
		time.Sleep(7 * time.Second)
		timerDue := time.Now().Add(time.Minute)
		putLeased(t, from, "timer", time.Minute)
		m.awaitCopied(put(t, from, "mark", "1"))
		m.stop()
		east.StopNode("n1")
		_, err = mirror.Promote(ctx, to, mirror.PromoteOptions{})
		noError(t, err)

		time.Sleep(time.Until(timerDue))
		if _, err := to.Get(ctx, "timer"); errors.Is(err, client.ErrNotFound) {
			t.Error("the key with a granted lease has expired early")
		}

		popCtx, cancel := context.WithDeadline(ctx, due.Add(time.Minute))
		defer cancel()
		consumer, err := concurrency.NewSession(to)
		noError(t, err)
		defer func() { noError(t, consumer.Close(ctx)) }()
		_, err = consumer.Queue("jobs").Pop(popCtx)
		noError(t, err)
		if early := time.Until(due); early > 0 {
			t.Errorf("the message came %v early", early)
		}
	})
}

// A key that is mirrored late in its life keeps its deadline, and is renewed for its full TTL after a promotion.
func TestTTLAfterSwitchover(t *testing.T) {
	const ttl = 10 * time.Minute
	synctest.Test(t, func(t *testing.T) {
		_, from := startAtLevel(t, level.Newest)
		putTTL(t, from, "session", ttl)
		_, err := from.KeepAlive(t.Context(), putTTL(t, from, "leased", ttl).Lease)
		noError(t, err)
		time.Sleep(ttl - time.Minute)

		_, to := startAtLevel(t, level.Newest)
		m := startMirror(t, from, to, mirror.Options{})
		defer m.stop()
		m.awaitCopied(put(t, from, "mark", "1"))
		wantMirroredExpiry(t, from, to, "session")
		wantMirroredExpiry(t, from, to, "leased")
		noError(t, switchOver(t, from, to, time.Minute))

		for _, key := range []string{"session", "leased"} {
			kv, err := to.Get(t.Context(), key)
			noError(t, err)
			renewed, err := to.KeepAlive(t.Context(), kv.Lease)
			noError(t, err)
			if renewed < ttl || renewed > ttl+time.Minute {
				t.Errorf("%q is renewed for %v, want %v or up to a minute more", key, renewed, ttl)
			}
		}
	})
}

// The copy of a lease expires after its remaining time unless it is renewed, and a crash changes neither.
func TestLeaseCopySurvivesCrash(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		for _, full := range []time.Duration{20 * time.Second, time.Hour} {
			var ids [2]uint64
			for i := range ids {
				id, err := cl.Grant(t.Context(), 3*time.Second, client.CopyFor(""), client.WithFullTTL(full))
				noError(t, err)
				ids[i] = id
			}
			_, err := cl.KeepAlive(t.Context(), ids[0])
			noError(t, err)
			c.Crash("n1")
			c.StartNode("n1")
			time.Sleep(18 * time.Second)

			noError(t, cl.Revoke(t.Context(), ids[0]))
			wantLeaseCount(t, cl, 0)
		}
	})
}

// A full TTL needs a copy, and lies between the remaining time and the limit.
func TestBadFullTTL(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, cl := startAtLevel(t, level.Newest)
		write := &kvdpb.TxnOp_Put{Put: &kvdpb.PutOp{Key: []byte("k"), TtlMs: 5000}}
		for _, op := range []*kvdpb.TxnOp{
			{Op: write, Version: 1, FullTtlMs: 6000},
			{Op: write, Version: 1, TtlOwner: new(""), FullTtlMs: 4999},
			{Op: write, Version: 1, TtlOwner: new(""), FullTtlMs: uint64(client.MaxLeaseTTL.Milliseconds()) + 1},
			{Op: &kvdpb.TxnOp_Put{Put: &kvdpb.PutOp{Key: []byte("k")}}, FullTtlMs: 6000},
		} {
			_, err := c.KV("n1").Txn(t.Context(), &kvdpb.TxnRequest{Then: []*kvdpb.TxnOp{op}})
			wantTexts(t, fmt.Sprint(err), "InvalidArgument", "full_ttl_ms")
		}

		for _, opts := range [][]client.GrantOption{
			{client.WithFullTTL(time.Hour)},
			{client.CopyFor(""), client.WithFullTTL(time.Second)},
			{client.CopyFor(""), client.WithFullTTL(client.MaxLeaseTTL + time.Second)},
		} {
			if _, err := cl.Grant(t.Context(), time.Minute, opts...); !errors.Is(err, client.ErrInvalid) {
				t.Errorf("%v: got %v, want ErrInvalid", opts, err)
			}
		}
	})
}
