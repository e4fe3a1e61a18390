package store

import (
	"bytes"
	"cmp"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/kvd-io/kvd/proto/slot"
)

// movingSlots are the slots that leave the store of a model, and come back with what was written to them meanwhile. They are
// every fourth slot.
var movingSlots, fixedSlots = func() (*slot.Set, slot.Set) {
	roaming, staying := new(slot.Set), *slot.FullSet()
	for s := uint16(0); s < slot.Count; s += 4 {
		roaming.Add(s)
	}
	staying.Subtract(roaming)
	return roaming, staying
}()

func isMovingKey(key []byte) bool { return movingSlots.Has(slot.Of(key)) }

// otherShard is the other shard, which has the moving slots.
type otherShard struct {
	model          *model
	newestRevision uint64 // no version in these slots of the store is newer
	copiedRevision uint64 // the store's copy is complete up to this revision; 0: the copy restarts
	purged         bool   // the store has no data in these slots

	returning      bool
	oldestRevision uint64         // oldest revision of the other shard
	queue          []modelVersion // still to be copied
}

func (e *otherShard) clone() *otherShard {
	if e == nil {
		return nil
	}
	c := *e
	c.model, c.queue = e.model.clone(), slices.Clone(e.queue)
	return &c
}

// isVisible reports whether a key is visible to a reader that has requested some slots.
func (m *model) isVisible(key []byte, asked *slot.Set) bool {
	if asked != nil {
		return asked.Has(slot.Of(key))
	}
	return m.otherShard == nil || !isMovingKey(key)
}

// randomOwnedKey returns a random key that the store owns.
func (w *randomWriter) randomOwnedKey() []byte {
	for {
		if key := randomKey(w.rng, w.keyCount); w.model.isVisible(key, nil) {
			return key
		}
	}
}

// stepMove does the next step of moving the slots.
func (w *randomWriter) stepMove(t testing.TB, b *Batch) {
	t.Helper()
	m, rng := w.model, w.rng
	e := m.otherShard
	if e == nil {
		if rng.IntN(20) == 0 && m.revision > 0 {
			m.otherShard = &otherShard{model: newModel(), newestRevision: m.revision, copiedRevision: m.revision}
			for key, versions := range m.keys {
				if isMovingKey([]byte(key)) {
					m.otherShard.model.keys[key] = slices.Clone(versions)
				}
			}
			w.setSlots(b, fixedSlots)
		}
		return
	}

	for range rng.IntN(4) {
		e.write(rng, w.keyCount, m.revision)
	}
	if rng.IntN(20) == 0 && m.compactedRevision <= e.newestRevision && e.newestRevision < m.revision { // drop the history of the slots
		m.compactedRevision = e.newestRevision + 1
		if b != nil {
			b.SetCompactedRevision(m.compactedRevision)
		}
	}

	switch passed := HistoryDropped(e.newestRevision, m.compactedRevision); {
	case e.returning:
		w.copyVersions(t, b)
	case e.copiedRevision > 0 && rng.IntN(50) == 0:
		e.returning, e.queue = true, e.model.changes(e.copiedRevision)
	case e.copiedRevision > 0 && passed && rng.IntN(5) == 0:
		e.copiedRevision = 0
	case e.copiedRevision == 0 && !e.purged && passed:
		w.forgetMovedKeys(t, b)
	case e.purged && rng.IntN(5) == 0:
		e.returning = true
		e.purged = false
		e.oldestRevision = m.revision - min(m.revision-1, rng.Uint64N(1<<30))
		for _, v := range e.model.liveVersions(nil, nil, e.oldestRevision, false) {
			e.queue = append(e.queue, modelVersion{Version: v})
		}
		e.queue = append(e.queue, e.model.changes(e.oldestRevision)...)
	}
}

func (w *randomWriter) setSlots(b *Batch, slots slot.Set) {
	if b != nil {
		b.SetSlots(slots, w.model.revision)
	}
}

// write writes a key in the other shard.
func (e *otherShard) write(rng *rand.Rand, keys int, upTo uint64) {
	key := randomKey(rng, keys)
	for !isMovingKey(key) {
		key = randomKey(rng, keys)
	}
	above := max(e.newestRevision, e.copiedRevision)
	if versions := e.model.keys[string(key)]; len(versions) > 0 {
		above = max(above, versions[len(versions)-1].ModRevision)
	}
	if above >= upTo {
		return
	}

	rev := above + 1 + rng.Uint64N(upTo-above)
	if rng.IntN(3) == 0 {
		if _, existed := e.model.delete(rev, key); !existed {
			return
		}
	} else {
		e.model.put(rev, key, bytes.Repeat([]byte{byte(rev)}, randomValueSize(rng)), rng.Uint64N(3))
	}

	if e.returning {
		versions := e.model.keys[string(key)]
		v := versions[len(versions)-1]
		v.Key = key
		e.queue = append(e.queue, v)
	}
}

// changes returns the changes above a revision, in the order of revisions.
func (m *model) changes(above uint64) (changed []modelVersion) {
	for key, versions := range m.keys {
		for _, v := range versions {
			if v.ModRevision > above {
				v.Key = []byte(key)
				changed = append(changed, v)
			}
		}
	}
	slices.SortFunc(changed, func(a, b modelVersion) int {
		return cmp.Or(cmp.Compare(a.ModRevision, b.ModRevision), bytes.Compare(a.Key, b.Key))
	})
	return changed
}

// copyVersions copies some versions. When the store has all of them, it becomes the owner of the slots. Sometimes the
// move is aborted.
func (w *randomWriter) copyVersions(t testing.TB, b *Batch) {
	t.Helper()
	m, rng := w.model, w.rng
	e := m.otherShard

	for range min(rng.IntN(300), len(e.queue)) {
		v := e.queue[0]
		e.queue = e.queue[1:]
		for range 1 + rng.IntN(2) { // sometimes twice
			if b != nil {
				if err := b.CopyVersion(KeyVersion{Version: v.Version, Deleted: v.deleted}); err != nil {
					t.Fatal(err)
				}
			}
			if v.deleted {
				m.delete(v.ModRevision, v.Key)
				break
			}
			if now, live := m.versionAt(string(v.Key), latestRevision); !live || now.ModRevision < v.ModRevision {
				m.keys[string(v.Key)] = append(m.keys[string(v.Key)], v)
			}
		}
	}

	switch caughtUp := len(e.queue) == 0; {
	case caughtUp && rng.IntN(3) == 0:
		m.otherShard = nil
		w.setSlots(b, *slot.FullSet())
		m.compactedRevision = max(m.compactedRevision, e.oldestRevision)
		if b != nil {
			b.SetCompactedRevision(m.compactedRevision)
		}
	case rng.IntN(50) == 0:
		e.returning = false
		e.newestRevision = m.revision
		e.copiedRevision = 0
		e.queue = nil
		if caughtUp {
			e.copiedRevision = m.revision
		}
	}
}

// forgetMovedKeys calls Forget for some keys.
func (w *randomWriter) forgetMovedKeys(t testing.TB, b *Batch) {
	t.Helper()
	m, left := w.model, 1+w.rng.IntN(300)
	for _, key := range slices.Sorted(maps.Keys(m.keys)) {
		if !isMovingKey([]byte(key)) {
			continue
		}
		left--
		if left < 0 {
			return
		}
		if b != nil {
			if err := b.Forget([]byte(key)); err != nil {
				t.Fatal(err)
			}
		}
		delete(m.keys, key)
	}
	m.otherShard.purged = true
}
