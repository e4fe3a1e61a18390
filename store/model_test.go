package store

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"sort"
	"testing"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// model is a simple implementation of a store: a map with every version of every key.
type model struct {
	keys              map[string][]modelVersion // oldest first
	index             uint64
	revision          uint64
	compactedRevision uint64
	otherShard        *otherShard // has the moving slots; nil: the store has them
}

type modelVersion struct {
	Version
	deleted bool
}

func newModel() *model { return &model{keys: make(map[string][]modelVersion)} }

func (m *model) versionAt(key string, rev uint64) (Version, bool) {
	vs := m.keys[key]
	for i := len(vs) - 1; i >= 0; i-- {
		if vs[i].ModRevision <= rev {
			return vs[i].Version, !vs[i].deleted
		}
	}
	return Version{}, false
}

func (m *model) put(rev uint64, key, value []byte, lease uint64) (Version, bool) {
	prev, existed := m.versionAt(string(key), rev)
	v := Version{Key: key, Value: value, CreateRevision: rev, ModRevision: rev, Version: 1, Lease: lease}
	if existed {
		v.CreateRevision, v.Version = prev.CreateRevision, prev.Version+1
	}
	m.keys[string(key)] = append(m.keys[string(key)], modelVersion{Version: v})
	return prev, existed
}

func (m *model) delete(rev uint64, key []byte) (Version, bool) {
	prev, existed := m.versionAt(string(key), rev)
	if existed {
		m.keys[string(key)] = append(m.keys[string(key)], modelVersion{Version: Version{ModRevision: rev}, deleted: true})
	}
	return prev, existed
}

// liveVersions returns the live versions of [start, end) at rev, in order.
func (m *model) liveVersions(start, end []byte, rev uint64, reverse bool) []Version {
	var found []Version
	for key := range m.keys {
		if bytes.Compare([]byte(key), start) < 0 || (len(end) > 0 && bytes.Compare([]byte(key), end) >= 0) {
			continue
		}
		if v, ok := m.versionAt(key, rev); ok {
			found = append(found, v)
		}
	}
	sort.Slice(found, func(i, j int) bool { return bytes.Compare(found[i].Key, found[j].Key) < 0 != reverse })
	return found
}

func (m *model) clone() *model {
	c := *m
	c.keys = make(map[string][]modelVersion, len(m.keys))
	for k, v := range m.keys {
		c.keys[k] = slices.Clone(v)
	}
	c.otherShard = m.otherShard.clone()
	return &c
}

// randomWriter applies the same random entries to a store and to a model, or to one of them. The n-th entry depends
// only on the seed and on the entries before.
type randomWriter struct {
	rng            *rand.Rand
	model          *model
	keyCount       int
	firstMoveIndex uint64 // slots move from this entry on; 0: never
}

func newRandomWriter(seed uint64, keys int) *randomWriter {
	return &randomWriter{rng: rand.New(rand.NewPCG(seed, 1)), model: newModel(), keyCount: keys}
}

// randomKey returns keys with zero bytes, many of which are prefixes of others.
func randomKey(rng *rand.Rand, n int) []byte {
	k := rng.IntN(n)
	alphabet := []byte{0x00, 0x01, 'a', 'b', 0xFF}
	key := []byte{alphabet[k%5]}
	for k /= 5; k > 0; k /= 5 {
		key = append(key, alphabet[k%5])
	}
	return key
}

// randomValueSize returns the size of a value. A few are so large that they are stored apart from their keys.
func randomValueSize(rng *rand.Rand) int {
	if rng.IntN(10) > 0 {
		return rng.IntN(200)
	}
	return max(rng.IntN(3)*4096+rng.IntN(200)-100, 0)
}

// applyEntry applies the next entry. If s is nil, it is only applied to the model.
func (w *randomWriter) applyEntry(t testing.TB, s *Store) {
	t.Helper()
	m, rng := w.model, w.rng
	index, sum := m.index+1, rng.Uint32()
	var b *Batch
	if s != nil {
		b = s.Begin(index, index/100+1)
		b.SetLogEntry(0, sum)
	}

	rev := m.revision + 1 + rng.Uint64N(1<<24)
	last := uint64(0)
	for range rng.IntN(6) {
		w.applyOperation(t, b, rev)
		last = rev
		rev += 1 + rng.Uint64N(1000)
	}
	if last != 0 {
		m.revision = last
	}

	if rng.IntN(4) == 0 {
		w.applyLateWrites(t, b)
	}
	if keep := rng.Uint64N(1 << 31); rng.IntN(20) == 0 && keep < m.revision {
		m.compactedRevision = max(m.compactedRevision, m.revision-keep)
		if b != nil {
			b.SetCompactedRevision(m.compactedRevision)
		}
	}
	if w.firstMoveIndex > 0 && index >= w.firstMoveIndex {
		w.stepMove(t, b)
	}

	m.index = index
	if b != nil {
		if w.firstMoveIndex == 0 && index%10 == 0 {
			b.SetSlots(*slot.SetOf(uint16(index % slot.Count)), 0)
		}
		b.Commit(last)
		if err := s.Err(); err != nil {
			t.Fatalf("entry %d: %v", index, err)
		}
	}
}

// checkBatchScans compares a batch's scans of a range with its live versions. The filtered scan comes first, because what it
// records must not hide the keys of other slots from the second one.
func checkBatchScans(t testing.TB, b *Batch, start, end []byte, limit int, live []Version) {
	t.Helper()
	check := func(name string, got BatchPage, err error, want []Version) {
		t.Helper()
		sameWithoutValue := func(got, want Version) bool {
			want.Value = nil
			return sameVersion(got, want)
		}
		first := want[:min(limit, len(want))]
		if err != nil || got.More != (len(want) > limit) || !slices.EqualFunc(got.Versions, first, sameWithoutValue) {
			t.Fatalf("%s(%x, %x, %d) = %+v, %v; want %v of %d versions", name, start, end, limit, got, err, first, len(want))
		}
	}

	page, err := b.OwnedVersions(&fixedSlots, KeyRange{Start: start, End: end}, limit)
	check("OwnedVersions", page, err, slices.DeleteFunc(slices.Clone(live), func(v Version) bool { return isMovingKey(v.Key) }))

	versions, more, err := b.Versions(start, end, limit)
	check("Versions", BatchPage{Versions: versions, More: more}, err, live)
}

func (w *randomWriter) applyOperation(t testing.TB, b *Batch, rev uint64) {
	t.Helper()
	m, rng := w.model, w.rng
	key := w.randomOwnedKey()
	switch rng.IntN(10) {
	case 0:
		end := randomKey(rng, w.keyCount)
		limit := 1 + rng.IntN(5)
		want := m.liveVersions(key, end, latestRevision, false)
		n := min(limit, len(want))
		if b != nil {
			checkBatchScans(t, b, key, end, limit, want)
		}

		for _, v := range want[:n] {
			if m.isVisible(v.Key, nil) {
				w.delete(t, b, rev, v.Key) // all at one revision
			}
		}

	case 1, 2:
		w.delete(t, b, rev, key)

	default:
		value := make([]byte, randomValueSize(rng))
		for i := range value {
			value[i] = byte(rev >> (i % 8))
		}
		lease := rng.Uint64N(3)
		prev, existed := m.put(rev, key, value, lease)
		if b != nil {
			got, ok, err := b.Put(rev, key, value, lease)
			checkPrev(t, "put", got, ok, err, prev, existed)
		}
	}

	if b != nil && rng.IntN(4) == 0 {
		got, ok, err := b.GetMeta(key)
		want, exists := m.versionAt(string(key), latestRevision)
		order, found, compareErr := b.CompareValue(key, want.Value)
		if err == nil && ok && order == 0 {
			got.Value = want.Value
		}
		if err != nil || compareErr != nil || ok != exists || found != exists || (ok && !sameVersion(got, want)) {
			t.Fatalf("batch Look(%x) = %+v, %v, %v; want %+v, %v; the values compare as %d, %v", key, got, ok, err, want, exists, order, compareErr)
		}
		if order, found, err := b.CompareValue(key, append(bytes.Clone(want.Value), 0)); err != nil || (found && order >= 0) {
			t.Fatalf("batch CompareValue(%x) with a longer one is %d, %v", key, order, err)
		}
	} else if b == nil {
		rng.IntN(4)
	}
}

// applyLateWrites writes some keys at a revision that is lower than others, as a prepared transaction may.
func (w *randomWriter) applyLateWrites(t testing.TB, b *Batch) {
	t.Helper()
	m, rng := w.model, w.rng
	keys := make([][]byte, 1+rng.IntN(3))
	above := m.compactedRevision
	for i := range keys {
		keys[i] = w.randomOwnedKey()
		if vs := m.keys[string(keys[i])]; len(vs) > 0 {
			above = max(above, vs[len(vs)-1].ModRevision)
		}
	}
	if above >= m.revision {
		return
	}

	rev := above + 1 + rng.Uint64N(m.revision-above)
	written := make(map[string]bool)
	for _, key := range keys {
		if written[string(key)] {
			continue
		}
		written[string(key)] = true
		value := fmt.Appendf(nil, "late %d", rev)
		prev, existed := m.put(rev, key, value, 0)
		if b != nil {
			got, ok, err := b.Put(rev, key, value, 0)
			checkPrev(t, "late put", got, ok, err, prev, existed)
		}
	}
}

func (w *randomWriter) delete(t testing.TB, b *Batch, rev uint64, key []byte) {
	t.Helper()
	prev, existed := w.model.delete(rev, key)
	if b != nil {
		got, ok, err := b.Delete(rev, key)
		checkPrev(t, "delete", got, ok, err, prev, existed)
	}
}

func checkPrev(t testing.TB, op string, got Version, ok bool, err error, want Version, existed bool) {
	t.Helper()
	want.Value = nil
	want.Key = nil
	got.Key = nil
	if !existed {
		want = Version{}
	}
	if err != nil || ok != existed || !sameVersion(got, want) {
		t.Fatalf("%s: previous = %+v, %v, %v; want %+v, %v", op, got, ok, err, want, existed)
	}
}

func sameVersion(a, b Version) bool {
	return bytes.Equal(a.Key, b.Key) && bytes.Equal(a.Value, b.Value) && a.CreateRevision == b.CreateRevision &&
		a.ModRevision == b.ModRevision && a.Version == b.Version && a.Lease == b.Lease
}

func testConfig(dir string) Config {
	return Config{
		Path:                filepath.Join(dir, "data.db"),
		MmapBytes:           1 << 30,
		maxHistoryDropTime:  1,
		keysPerCountedRange: 3,
		minForeignRun:       2,
		minEmptyRange:       1,
	}
}

func mustOpen(t testing.TB, cfg Config) *Store {
	t.Helper()
	s, err := Open(cfg)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

// mustCheckpoint writes a checkpoint, and fails the test if that returns an error.
func mustCheckpoint(t testing.TB, s *Store) {
	t.Helper()
	if err := s.Checkpoint(context.Background()); err != nil {
		t.Fatal(err)
	}
}

// mustBeIntact fails the test for every fault that Check finds.
func mustBeIntact(t testing.TB, s *Store) {
	t.Helper()
	r, err := s.Check(context.Background())
	if err != nil {
		t.Fatal(err)
	}
	for _, fault := range r.Faults {
		t.Error(fault)
	}
}

func TestModel(t *testing.T) {
	t.Parallel()
	for _, keys := range []int{20, 2000} {
		t.Run(fmt.Sprint(keys, " keys"), func(t *testing.T) { testModel(t, keys, testConfig(t.TempDir())) })
	}
}

func testModel(t *testing.T, keys int, cfg Config) {
	seed := seeded.Seed(t)
	w := newRandomWriter(seed, keys)
	w.firstMoveIndex = 1
	rng := rand.New(rand.NewPCG(seed, 3))
	frozen := make(chan struct{}, 1)
	cfg.onStep = func(name string) {
		if name == "checkpoint:frozen" {
			notify.Wake(frozen)
		}
	}
	s := mustOpen(t, cfg)
	defer func() { s.Close() }()

	// Checkpoints wait until the test allows one. Otherwise, the state after a crash would depend on real time, and not
	// only on the seed.
	turn := takeFileToken(s)
	giveBack := func() {
		<-turn
		if err := s.Err(); err != nil {
			t.Fatal(err)
		}
		s.checkpoint.fileToken <- struct{}{}
	}
	// Use a separate generator, because the number of draws depends on the store's pages.
	checkReads := func(n int) {
		t.Helper()
		w.checkReads(t, s, rand.New(rand.NewPCG(rng.Uint64(), 4)), n)
	}

	states := map[uint64]*randomWriter{0: w.snapshot()} // by applied index, since the last checkpoint
	for range 2000 {
		w.applyEntry(t, s)
		durable := s.CheckpointMeta().Index
		maps.DeleteFunc(states, func(index uint64, _ *randomWriter) bool { return index < durable })
		states[w.model.index] = w.snapshot()
		if rng.IntN(500) == 0 {
			s.wantedFormat.Store(NewestFormat) // takes effect at the next checkpoint
		}

		switch rng.IntN(150) {
		case 0:
			giveBack()
			mustCheckpoint(t, s)
			mustBeIntact(t, s)
			turn = takeFileToken(s)
			<-turn // a checkpoint that drops history may be running

		case 1:
			<-turn
			// Close writes nothing: the store is back at its last checkpoint.
			if err := s.Close(); err != nil {
				t.Fatal(err)
			}
			s = mustOpen(t, cfg)
			turn = takeFileToken(s)
			w = states[s.AppliedIndex()].snapshot()
			maps.DeleteFunc(states, func(index uint64, _ *randomWriter) bool { return index > w.model.index })
			w.rng = rand.New(rand.NewPCG(rng.Uint64(), 1))
			w.checkState(t, s)

		case 2, 3, 4, 5:
			checkReads(20)

		case 6, 7: // entries and reads continue during a checkpoint
			<-turn
			if !s.needsCheckpoint() {
				break // a checkpoint that drops history has written everything before
			}
			select {
			case <-frozen: // left over from an earlier checkpoint
			default:
			}
			s.requestCheckpoint()
			giveBack()
			<-frozen
			turn = takeFileToken(s)
			checkReads(5)
		}
	}

	giveBack()
	w.checkState(t, s)
	checkReads(100)
	mustCheckpoint(t, s)
	checkReads(100)
	mustBeIntact(t, s)
}

// takeFileToken takes the fileToken as soon as the running checkpoint is done, so that the store writes no more checkpoints.
func takeFileToken(s *Store) (taken <-chan struct{}) {
	done := make(chan struct{})
	go func() { // ends when the running checkpoint is done, or the store is closed
		defer close(done)
		s.acquireToken(s.checkpoint.fileToken)
	}()
	return done
}

// snapshot returns a copy, to which the test can return later.
func (w *randomWriter) snapshot() *randomWriter {
	c := *w
	c.model = w.model.clone()
	return &c
}
