package sim

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/internal/follow"
	"github.com/kvd-io/kvd/internal/jsonapi/internalkeys"
	"github.com/kvd-io/kvd/internal/mirror"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/test/harness/history"
)

// These features check that a successor cluster has everything that clients can observe, apart from the exceptions in
// docs/operations/standby-cluster.md.
var _ = registerFeatures(
	feature{name: "mirror", percent: 20, constant: true, uses: history.LeaseMemory, start: startSwitchover},
	feature{name: "restore", percent: 20, constant: true, uses: history.LeaseMemory, start: startRestore},
	feature{name: "recover", percent: 15, constant: true, uses: history.LeaseMemory, start: func(s *swarm) { s.atEnd(disasterPhase, s.loseQuorum) }},
)

// followerHold is short, because the swarm waits for all holds to expire.
const followerHold = 10 * time.Second

// observedState is what clients can see of a cluster.
type observedState struct {
	revision uint64
	keys     map[string]client.KeyValue
	expiries map[string]time.Time
	// elapses has the time before which the TTL of a key has not elapsed, if it was never renewed. The source's countdown stops
	// during outages, so it may keep the key for longer than a successor does.
	elapses map[string]time.Time
	access  client.Access
	quotas  []client.Quota
}

// observe reads the state of a cluster. It includes leased keys only under ttlPrefix: others may expire at any time.
func (s *swarm) observe(ctx context.Context, cl *client.Client, ttlPrefix string, opts ...client.RangeOption) observedState {
	state := observedState{keys: map[string]client.KeyValue{}, expiries: map[string]time.Time{}, elapses: map[string]time.Time{}}
	hold, err := cl.Admin().HoldHistory(ctx)
	noError(s.t, err)
	defer func() { s.report(hold.Close(ctx)) }()
	state.revision, err = cl.Internal().CurrentRevision(ctx)
	s.report(err)

	for kv, err := range cl.Range(ctx, append(opts, client.AtRevision(state.revision))...) {
		s.report(err)
		if internalkeys.IsMirrorCursor(kv.Key) || kvdpb.IsKeyspaceRecord([]byte(kv.Key)) || (kv.Lease != 0 && !strings.HasPrefix(kv.Key, ttlPrefix)) {
			continue
		}
		state.keys[kv.Key] = kv
		if kv.Lease != 0 {
			info, err := cl.Admin().LeaseTTL(ctx, kv.Lease)
			s.report(err)
			state.expiries[kv.Key] = time.Now().Add(info.Left)
		}
		hasFirstTTL := (kv.Expiry != nil && !kv.Expiry.Leased) || strings.HasPrefix(string(kv.Value), neverRenewed)
		if at, known := s.ttlElapses.Load(string(kv.Value)); known && hasFirstTTL {
			state.elapses[kv.Key] = at.(time.Time)
		}
	}

	state.access, err = cl.Admin().AccessControl(ctx)
	s.report(err)
	state.access.ReadOnly = false
	quotas, err := cl.Admin().Quotas(ctx)
	s.report(err)
	for _, q := range quotas {
		state.quotas = append(state.quotas, client.Quota{Prefix: q.Prefix, Keys: q.Keys, Bytes: q.Bytes})
	}
	return state
}

// compareKeys returns the first difference in a successor's keys.
func (want observedState) compareKeys(got observedState, keepsRevisions bool) error {
	for key, original := range want.keys {
		kv := got.keys[key]
		late := got.expiries[key].Sub(want.expiries[key])
		elapses, known := want.elapses[key]
		fullTTL := known && !got.expiries[key].Before(elapses)
		switch {
		case string(kv.Value) != string(original.Value), kv.Version != original.Version:
			return fmt.Errorf("the successor has %q=%.40q in version %d, want %.40q in %d", key, kv.Value, kv.Version, original.Value, original.Version)
		case keepsRevisions && original.Lease == 0 && (kv.ModRevision != original.ModRevision || kv.CreateRevision != original.CreateRevision):
			return fmt.Errorf("the successor has %q at revision %d, want %d", key, kv.ModRevision, original.ModRevision)
		case late < -5*time.Second && !fullTTL, late > time.Minute:
			return fmt.Errorf("%q expires at %v in the successor, want %v", key, got.expiries[key], want.expiries[key])
		}
	}
	for key := range got.keys {
		if _, ok := want.keys[key]; !ok {
			return fmt.Errorf("the successor has the extra key %q", key)
		}
	}
	return nil
}

func (want observedState) compareAccess(got observedState) error {
	if !reflect.DeepEqual(got.access, want.access) || !slices.Equal(got.quotas, want.quotas) {
		return fmt.Errorf("the successor has %+v and the quotas %v, want %+v and %v", got.access, got.quotas, want.access, want.quotas)
	}
	return nil
}

// changeTTLKey writes, renews or deletes one of a few keys. Its outcome does not matter, because the source is the oracle.
func (s *swarm) changeTTLKey(ctx context.Context, cl *client.Client, prefix string, rng *rand.Rand) {
	ctx, cancel := context.WithTimeout(ctx, s.callTimeout())
	defer cancel()
	key := fmt.Sprint(prefix, rng.IntN(6))
	switch rng.IntN(6) {
	case 0:
		_, _ = cl.Delete(ctx, key)
	case 1:
		_, _ = cl.Put(ctx, key, []byte("permanent"))
	case 2:
		if kv, err := cl.Get(ctx, key); err == nil && kv.Lease != 0 {
			_, _ = cl.KeepAlive(ctx, kv.Lease)
		}
	default:
		value, ttl := fmt.Sprint(rng.Uint32()), month+durationBelow(rng, month)
		s.ttlElapses.Store(value, time.Now().Add(ttl).Truncate(time.Millisecond))
		_, _ = cl.Put(ctx, key, []byte(value), client.WithTTL(ttl))
	}
}

func (s *swarm) changeTTLKeysDuringFaults(prefix string) {
	cl, rng := s.connect(strings.TrimSuffix(prefix, "/")), s.random(prefix)
	s.duringFaults(func(ctx context.Context) {
		for sleepFor(ctx, durationBelow(rng, 6*time.Second)) {
			s.changeTTLKey(ctx, cl, prefix, rng)
		}
	})
}

// startSuccessor starts an empty cluster with a skewed clock. Like an operator, it seeds the users from a backup.
func (s *swarm) startSuccessor(ctx context.Context, purpose string, users []byte) (*Cluster, *client.Client) {
	rng := s.random("successor", purpose)
	c := Start(s.t, Config{
		Nodes:          1,
		Shards:         1 + rng.IntN(3),
		ClusterKeyFile: s.config.ClusterKeyFile,
		ClockAhead:     map[string]time.Duration{"n1": oneOf(rng, -time.Hour, 0, time.Hour)},
	})
	c.WaitReady(recoverTimeout, "n1")
	s.report(seedAccess(ctx, c, users))
	c.Token = s.cluster.Token
	return c, c.Connect("checker", client.Config{})
}

// startStandby starts a standby and its mirror, which last until the end of the run unless they are stopped.
func (s *swarm) startStandby(name string) *runningMirror {
	ctx := s.deadline(recoverTimeout)
	users, err := s.admin.Admin().BackupAccess(ctx)
	s.report(err)

	s.report(putBallast(ctx, s.admin, 200))

	standby, target := s.startSuccessor(ctx, name, users)
	m := startMirror(s.t, s.cluster.Connect(name, client.Config{}), target, mirror.Options{HistoryHold: s.scaled(followerHold)})
	s.t.Cleanup(func() {
		m.stop()
		standby.Close()
	})
	return m
}

// putBallast writes keys that nothing deletes, because a mirror would need consent to delete most keys after a compaction.
func putBallast(ctx context.Context, cl *client.Client, count int) error {
	puts := make([]client.Op, count)
	for i := range puts {
		puts[i] = client.OpPut(fmt.Sprint("ballast{b}", i), nil)
	}
	for batch := range slices.Chunk(puts, client.MaxTxnOps) {
		if _, err := cl.Txn(ctx, client.Txn{Then: batch}); err != nil {
			return err
		}
	}
	return nil
}

// startSwitchover mirrors the cluster throughout the faults, and finally switches over while a client writes.
func startSwitchover(s *swarm) {
	const prefix = "mirrored/"
	m, rng := s.startStandby("mirror"), s.random("mirror")
	s.changeTTLKeysDuringFaults(prefix)
	s.expireKeysDuringFaults(m)
	s.writeToStandbyDuringFaults(m, prefix)
	s.readStandbyDuringFaults(m)
	s.duringFaults(func(ctx context.Context) {
		for sleepFor(ctx, durationBelow(rng, time.Minute)) {
			m.stop()
			if _, err := m.reportsAndError(); !errors.Is(err, context.Canceled) {
				s.report(fmt.Errorf("the mirror exited: %w", err))
			}
			sleepFor(ctx, oneOf(rng, 0, 0, 5*time.Second, 70*time.Second))
			m.start()
		}
	})

	s.atEnd(cleanupPhase, func(ctx context.Context, cl *client.Client) error {
		// The other workloads may delete all their keys once the mirror has stopped.
		keys, err := cl.Count(ctx, client.IncludeReserved())
		if err != nil {
			return err
		}
		s.report(putBallast(ctx, cl, int(keys.Count)))

		compare := func() error {
			want := s.observe(ctx, cl, prefix, client.Prefix(prefix))
			for m.awaitCopied(want.revision).RenewalsUpTo < want.revision && sleepFor(ctx, time.Second) {
			}
			return want.compareKeys(s.observe(ctx, m.target, prefix, client.Prefix(prefix)), false)
		}
		if compare() != nil { // a leader change moves the source's deadlines, which the mirror finds with its next scan
			time.Sleep(s.scaled(20 * time.Second))
			ctx = s.deadline(recoverTimeout)
			s.report(compare())
		}
		m.stop()
		_, err = cl.DeletePrefix(ctx, prefix)
		return err
	})

	s.atEnd(disasterPhase, func(ctx context.Context, cl *client.Client) error {
		m.start()
		defer m.stop()
		rival := s.startStandby("rival")
		rival.awaitCopied(put(s.t, cl, prefix+"rival", ""))
		rival.stop()

		identities := nextIdentities(s.t, cl)
		m.awaitCopied(identities[0])
		for range 10 {
			s.changeTTLKey(ctx, cl, prefix, rng)
		}

		var writer routines
		writer.begin(ctx)
		writer.run(func(ctx context.Context) {
			for sleepFor(ctx, 50*time.Millisecond) {
				_, _ = cl.Put(ctx, prefix+"late", nil) // denied after the demotion
			}
		})
		promoted, err := s.promoteAmongRivals(ctx, cl, m.target, rival.target)
		time.Sleep(time.Second)
		writer.stop()
		if err != nil || len(promoted.NotCarried) > 0 {
			return errors.Join(err, fmt.Errorf("the promotion did not carry over %q", promoted.NotCarried))
		}

		s.active("mirror")
		wantNewIdentities(s.t, m.target, identities)
		want, got := s.observe(ctx, cl, prefix), s.observe(ctx, m.target, prefix)
		_, err = cl.Admin().SetReadOnly(ctx, false) // for the next disaster
		return errors.Join(err, want.compareKeys(got, false), want.compareAccess(got), checkNoLingeringTTLs(ctx, cl, m.target))
	})
}

// slowStore delays each write, so that a follower lags behind its cluster.
type slowStore struct {
	archive.Store
	delay time.Duration
}

func (s slowStore) Put(ctx context.Context, name string, data []byte) error {
	time.Sleep(s.delay)
	return s.Store.Put(ctx, name, data)
}

// startRestore backs up the cluster continuously throughout the faults, and then restores it. In some runs the follower lags,
// creates several bases, or is killed without a final flush. Clients read the keys with TTLs during the restore.
func startRestore(s *swarm) {
	const prefix = "archived/"
	s.changeTTLKeysDuringFaults(prefix)
	revokeSharedLeases := s.shareLeasesDuringFaults(prefix + "shared/")
	rng := s.random("restore")
	store := archive.New(slowStore{archive.FolderStore(filepath.Join(s.config.Dir, "restore")), oneOf(rng, 0, time.Second)})
	source := s.cluster.Connect("restore", client.Config{})
	baseEvery := oneOf(rng, archive.DefaultBaseEvery, max(20*time.Second, s.faultTime/10))
	flushTimeout := oneOf(rng, 0, s.scaled(recoverTimeout))
	if baseEvery < archive.DefaultBaseEvery {
		s.abandonsHolds = true // interrupted base backups leave their holds behind
	}

	var storedUpTo atomic.Uint64
	var follower routines
	follower.begin(s.t.Context())
	follower.run(func(ctx context.Context) {
		err := store.Follow(ctx, source, archive.FollowOptions{
			Location:     "restore",
			StoreEvery:   2 * time.Second,
			HistoryHold:  s.scaled(followerHold),
			BaseEvery:    baseEvery,
			FlushTimeout: flushTimeout,
			Stored:       storedUpTo.Store,
		})
		if !errors.Is(err, context.Canceled) {
			s.report(err)
		}
	})

	s.atEnd(cleanupPhase, func(ctx context.Context, cl *client.Client) error {
		// The follower may have to close a gap with a new base first.
		for recovered := put(s.t, cl, prefix+"mark", ""); storedUpTo.Load() < recovered && sleepFor(ctx, time.Second); {
		}
		identities := nextIdentities(s.t, cl)
		const expiredKey = "archived-briefly"
		_, err := cl.Put(ctx, expiredKey, nil, client.WithTTL(2*time.Second))
		s.report(err)
		want := s.observe(ctx, cl, prefix)
		if flushTimeout == 0 {
			for storedUpTo.Load() < want.revision && sleepFor(ctx, time.Second) {
			}
			time.Sleep(time.Minute) // users and roles are stored within a minute
			ctx = s.deadline(recoverTimeout)
		}
		follower.stop()

		clusterMap, err := cl.Admin().ClusterMap(ctx)
		noError(s.t, err)
		users, _, err := store.UsersAndRolesAt(ctx, follow.HistoryID(clusterMap), 0)
		noError(s.t, err)
		base, segments, err := store.PlanRestore(ctx, follow.HistoryID(clusterMap), want.revision)
		noError(s.t, err)
		restored, target := s.startSuccessor(ctx, "restore", users)
		defer restored.Close()
		time.Sleep(s.scaled(5 * time.Second)) // expiredKey expires in the backup

		ctx = s.deadline(recoverTimeout)
		stopReading := readDuringRestore(ctx, restored.Connect("reader", client.Config{}), slices.Sorted(maps.Keys(want.expiries)), expiredKey)
		_, err = store.Restore(ctx, target, base, archive.RestoreOptions{Revision: want.revision, Segments: segments})
		s.report(stopReading())
		noError(s.t, err)

		s.active("restore")
		wantNewIdentities(s.t, target, identities)
		got := s.observe(ctx, target, prefix)
		revokeSharedLeases(ctx, cl)
		_, err = cl.DeletePrefix(ctx, prefix)
		return errors.Join(err, want.compareKeys(got, true), want.compareGroups(got), want.compareAccess(got))
	})
}

// loseQuorum recovers the cluster from one node, which may have missed the last writes. A standby must keep whatever is lost.
func (s *swarm) loseQuorum(ctx context.Context, cl *client.Client) error {
	const prefix = "recovered/"
	c, rng := s.cluster, s.random("recover")
	m := s.startStandby("standby")
	defer m.stop()
	m.awaitCopied(put(s.t, cl, prefix+"old", "1"))
	time.Sleep(s.scaled(3 * time.Second))
	before := s.observe(ctx, cl, prefix)

	holders := slices.DeleteFunc(c.Names(), func(name string) bool { return c.Metric(name, "kvd_shard_applied_index", "0") == 0 })
	survivor := oneOf(rng, holders...)
	c.StopNode(survivor)
	for i := range rng.IntN(4) {
		m.awaitCopied(put(s.t, cl, fmt.Sprint(prefix, i), "1"))
	}
	identities := nextIdentities(s.t, cl)
	mirrored := s.observe(ctx, m.target, prefix)
	for _, name := range c.NamesExcept(survivor) {
		c.Crash(name)
		delete(c.peers, name)
	}
	c.StartNode(survivor)
	time.Sleep(quietTime)

	operator := c.Connect("recoverer", client.Config{})
	plan, err := operator.Admin().PlanRecovery(ctx)
	noError(s.t, err)
	if !slices.ContainsFunc(plan.Copies, func(c client.DataCopy) bool { return c.Kind == "standby" }) {
		s.report(fmt.Errorf("the recovery plan names %+v, want the standby", plan.Copies))
	}
	noError(s.t, operator.Admin().Recover(ctx, plan))
	s.active("recover")
	wantNewIdentities(s.t, operator, identities)

	after := s.observe(ctx, operator, prefix)
	if !slices.ContainsFunc(plan.Shards, func(shard client.LostShard) bool { return shard.Empty }) {
		s.report(before.compareKeys(after, true))
	}
	if mirrored.compareKeys(after, false) != nil {
		m.awaitRejection()
	} else {
		m.awaitCopied(after.revision)
	}
	return errors.Join(before.compareAccess(after), mirrored.compareKeys(s.observe(ctx, m.target, prefix), false))
}
