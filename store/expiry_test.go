package store

import (
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"testing"

	"go.etcd.io/bbolt"

	"github.com/kvd-io/kvd/test/harness/seeded"
)

// expiryModel is a store, and the live versions that it should have.
type expiryModel struct {
	t      *testing.T
	store  *Store
	rng    *rand.Rand
	rev    uint64
	live   map[string]Version
	leases []uint64 // all that were ever used
}

// applyEntry applies random writes.
func (m *expiryModel) applyEntry() {
	b := m.store.Begin(m.store.AppliedIndex()+1, 1)
	for range 20 {
		m.rev++
		key := numberedKey(m.rng.IntN(300))
		old := m.live[string(key)]
		v := Version{Key: key, Value: make([]byte, randomValueSize(m.rng)), ModRevision: m.rev}

		var err error
		switch m.rng.IntN(8) {
		case 0:
			_, _, err = b.Delete(m.rev, key)
			v = Version{}
		case 1:
			_, _, err = b.Expire(m.rev, key)
			v = Version{}
		case 2:
			_, _, err = b.PutVersion(v)
		case 3:
			v.Lease = old.Lease
			_, _, err = b.PutVersion(v)
			v.Expiry = old.Expiry
		case 4:
			// A slot move may give the same lease another deadline.
			v.Lease = old.Lease
			v.CreateRevision = v.ModRevision
			v.Version = 1
			if old.Expiry != nil {
				v.Expiry = &Expiry{TTLMs: 1, DeadlineMs: m.rng.Uint64N(100)}
			}
			err = b.CopyVersion(KeyVersion{Version: v})
		default:
			v.Lease = m.rng.Uint64N(4)<<62 | m.rev
			v.Expiry = &Expiry{TTLMs: 1 + m.rng.Uint64N(1<<40), DeadlineMs: m.rng.Uint64N(100), Owner: m.rng.Uint64N(3)}
			m.leases = append(m.leases, v.Lease)
			_, _, err = b.PutVersion(v)
		}
		if err != nil {
			m.t.Fatal(err)
		}
		m.live[string(key)] = v
	}

	m.checkLookups(b.FindByLease)
	b.Commit(m.rev)
}

func (m *expiryModel) checkLookups(find func(uint64) (Version, bool, error)) {
	byLease := make(map[uint64]Version)
	for _, v := range m.live {
		byLease[v.Lease] = v
	}
	for range min(len(m.leases), 50) {
		lease := m.leases[m.rng.IntN(len(m.leases))]
		got, found, err := find(lease)
		want, exists := byLease[lease]
		if err != nil || found != exists || string(got.Key) != string(want.Key) || !reflect.DeepEqual(got.Expiry, want.Expiry) {
			m.t.Fatalf("lease %x: got %q with %+v, %v, want %q with %+v", lease, got.Key, got.Expiry, err, want.Key, want.Expiry)
		}
	}
}

func (m *expiryModel) checkDueKeys() {
	from, clock, limit := DuePosition{DeadlineMs: m.rng.Uint64N(30)}, m.rng.Uint64N(120), 1+m.rng.IntN(50)
	var want []DueKey
	for _, v := range m.live {
		if v.Expiry != nil && v.Expiry.DeadlineMs >= from.DeadlineMs && v.Expiry.DeadlineMs < clock {
			want = append(want, DueKey{DuePosition{v.Expiry.DeadlineMs, v.Lease}, v.Key})
		}
	}
	slices.SortFunc(want, func(a, b DueKey) int { return a.compare(b.DuePosition) })

	var got []DueKey
	for from.DeadlineMs < clock {
		page, err := m.store.DueKeys(m.t.Context(), from, clock, limit)
		if err != nil || len(page.Keys) > limit {
			m.t.Fatalf("got %d keys and error %v, want at most %d keys", len(page.Keys), err, limit)
		}
		got = append(got, page.Keys...)
		from = page.Next
	}

	// A concurrent checkpoint can make a key appear in two layers.
	got = slices.CompactFunc(got, func(a, b DueKey) bool { return a.DuePosition == b.DuePosition })
	if !reflect.DeepEqual(got, want) {
		m.t.Fatalf("due keys at %d: got %v, want %v", clock, got, want)
	}
}

// TestExpiryIndex: the index finds exactly the live keys with a TTL, wherever checkpoints have put their versions.
func TestExpiryIndex(t *testing.T) {
	cfg := testConfig(t.TempDir())
	m := &expiryModel{t: t, store: mustOpen(t, cfg), rng: rand.New(rand.NewPCG(seeded.Seed(t), 0)), live: make(map[string]Version)}
	defer func() { m.store.Close() }()

	for range 200 {
		m.applyEntry()
		switch m.rng.IntN(20) {
		case 0, 1, 2:
			m.store.CheckpointSoon()
		case 3:
			mustCheckpoint(t, m.store)
			mustBeIntact(t, m.store)
			m.store.Close()
			m.store = mustOpen(t, cfg)
		}
		m.checkDueKeys()
		m.checkLookups(func(lease uint64) (Version, bool, error) { return m.store.FindByLease(t.Context(), lease) })
	}
}

// TestExpiryInHistory: old versions keep their TTLs, and changes tell expiry from deletion, in memory and in the file.
func TestExpiryInHistory(t *testing.T) {
	s := mustOpen(t, testConfig(t.TempDir()))
	defer s.Close()
	key := []byte("key")
	b := s.Begin(1, 1)
	_, _, _ = b.PutVersion(Version{Key: key, ModRevision: 1, Lease: 7, Expiry: &Expiry{TTLMs: 5, DeadlineMs: 9, Owner: 3}})
	_, _, _ = b.Expire(2, key)
	_, _, _ = b.Put(3, key, nil, 0)
	_, _, _ = b.Delete(4, key)
	b.Commit(4)

	const want = "&{5 9 3} false; <nil> true; <nil> false; <nil> false; "
	for range 2 {
		page, err := s.Changes(t.Context(), ChangesOptions{Select: func([]byte, bool) (bool, bool) { return true, false }})
		changes := ""
		for _, c := range page.Changes {
			changes += fmt.Sprintf("%v %t; ", c.Expiry, c.Expired)
		}
		if changes != want {
			t.Errorf("changes: got %q, %v, want %q", changes, err, want)
		}

		versions, _, err := s.History(t.Context(), key, 0, 10, 100)
		history := ""
		for _, v := range slices.Backward(versions) {
			history += fmt.Sprintf("%v %t; ", v.Expiry, v.Expired)
		}
		if history != want {
			t.Errorf("history: got %q, %v, want %q", history, err, want)
		}
		mustCheckpoint(t, s)
	}
	wantFormat(t, s, expiryFormat)
}

// TestCheckFindsMissingTTL: Check reports a key that the index lacks, because that key would never expire.
func TestCheckFindsMissingTTL(t *testing.T) {
	for _, bucket := range [][]byte{dueBucket, ttlBucket} {
		cfg := testConfig(t.TempDir())
		s := mustOpen(t, cfg)
		b := s.Begin(1, 1)
		_, _, _ = b.PutVersion(Version{Key: []byte("key"), ModRevision: 1, Lease: 7, Expiry: &Expiry{TTLMs: 5, DeadlineMs: 9}})
		b.Commit(1)
		mustCheckpoint(t, s)
		s.Close()

		mustUpdate(t, cfg.Path, func(tx *bbolt.Tx) error {
			k, _ := tx.Bucket(bucket).Cursor().First()
			return tx.Bucket(bucket).Delete(k)
		})
		s, err := Open(cfg)
		if err == nil {
			result, checkErr := s.Check(t.Context())
			err = fmt.Errorf("%v: %w", result.Faults, checkErr)
			s.Close()
		}
		if !strings.Contains(err.Error(), "index of TTLs") {
			t.Errorf("%s: got %v, want a fault in the index", bucket, err)
		}
	}
}
