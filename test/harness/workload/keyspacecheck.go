package workload

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/kvd-io/kvd/test/harness/history"
)

// Check checks the responses that the etcd clients have received. The events of a watch give the order of all writes:
//
//   - Each version of a key follows the one before, and some client has written it, once.
//   - A response has the keys as of its revision. A comparison in a write uses the keys as they were just before the
//     write.
//   - A write has a higher revision than all that any client saw before its call, and a read includes all writes that
//     any client saw before.
func (w *Keyspace) Check() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, s := range w.spans {
		if err := s.check(w.calls); err != nil {
			return fmt.Errorf("%v: %w", s, err)
		}
	}
	return w.checkOrder()
}

// checkOrder compares the revisions with the times of the calls.
func (w *Keyspace) checkOrder() error {
	seen := slices.Clone(w.seenRevisions)
	var written []int64
	for _, c := range w.calls {
		if c.revision != 0 {
			seen = append(seen, seenRevision{c.endedAt, c.revision})
		}
		if c.executedWrite() {
			written = append(written, c.revision)
		}
	}

	slices.Sort(written)
	slices.SortFunc(seen, func(a, b seenRevision) int { return cmp.Compare(a.seenAt, b.seenAt) })
	for i := 1; i < len(seen); i++ {
		seen[i].revision = max(seen[i].revision, seen[i-1].revision)
	}

	for _, c := range w.calls {
		before, _ := slices.BinarySearchFunc(seen, c.calledAt, func(t seenRevision, target time.Duration) int { return cmp.Compare(t.seenAt, target) })
		if before == 0 || c.revision == 0 {
			continue
		}

		highest := seen[before-1].revision
		if c.executedWrite() {
			if c.revision <= highest {
				return fmt.Errorf("a client saw revision %d before this write: %v", highest, c)
			}
			continue
		}
		if n, _ := slices.BinarySearch(written, highest+1); n > 0 && c.revision < written[n-1] {
			return fmt.Errorf("a client saw the write at revision %d before this read: %v", written[n-1], c)
		}
	}
	return nil
}

// etcdHistory has all versions of each key in order. A deletion is a version 0.
type etcdHistory map[string][]etcdVersion

// versionAt returns the version of a key as of a revision.
func (h etcdHistory) versionAt(key string, revision int64) etcdVersion {
	versions := h[key]
	n, _ := slices.BinarySearchFunc(versions, revision+1, func(v etcdVersion, target int64) int { return cmp.Compare(v.mod, target) })
	if n == 0 {
		return etcdVersion{key: key}
	}
	return versions[n-1]
}

// modRevision returns the ModRevision of a key as of a revision, or 0 if the key did not exist.
func (h etcdHistory) modRevision(key string, revision int64) int64 {
	if v := h.versionAt(key, revision); v.version > 0 {
		return v.mod
	}
	return 0
}

// check checks the events, and the responses whose revisions the span covers.
func (s *etcdSpan) check(calls []*etcdCall) error {
	h := make(etcdHistory)
	for _, v := range s.initialKeys {
		h[v.key] = []etcdVersion{v}
	}

	for _, v := range s.events {
		before := h.versionAt(v.key, v.mod)
		created := before.created
		if before.version == 0 {
			created = v.mod
		}
		deletesNothing := v.version == 0 && before.version == 0
		wrongVersion := v.version > 0 && (v.version != before.version+1 || v.created != created)
		if before.mod >= v.mod || deletesNothing || wrongVersion {
			return fmt.Errorf("%+v follows %+v", v, before)
		}
		h[v.key] = append(h[v.key], v)
	}

	for _, c := range calls {
		if c.revision <= s.afterRevision || c.revision > s.upToRevision {
			continue
		}
		if err := h.checkResponse(c); err != nil {
			return fmt.Errorf("%w: %v", err, c)
		}
	}
	return s.checkWriters(h, calls)
}

// checkResponse compares a response with the versions of its keys.
func (h etcdHistory) checkResponse(c *etcdCall) error {
	before := c.revision // the call sees the keys as of this revision
	if c.executedWrite() {
		before--
	}
	if c.conditional {
		if actual := h.modRevision(c.keys[0], before); c.rejected != (actual != c.expectedRevision) {
			return fmt.Errorf("the key had revision %d", actual)
		}
	}

	if c.isWrite() && !c.rejected {
		deleted := int64(0)
		for _, key := range c.keys {
			old, v := h.versionAt(key, before), h.versionAt(key, c.revision)
			if (c.kind == history.Put && (v.mod != c.revision || v.value != c.value)) || (c.kind == history.Delete && v.version > 0) {
				return fmt.Errorf("its key became %+v", v)
			}
			if c.kind == history.Delete && old.version > 0 {
				deleted++
			}
		}
		if c.deleted != deleted {
			return fmt.Errorf("%d of its keys existed", deleted)
		}
		return nil
	}

	var existing []etcdVersion
	for _, key := range c.readKeys() {
		if v := h.versionAt(key, c.revision); v.version > 0 {
			existing = append(existing, v)
		}
	}
	if !slices.Equal(existing, c.versions) {
		return fmt.Errorf("the keys were %+v", existing)
	}
	return nil
}

// checkWriters fails if a change belongs to no call, or if a call was executed twice or only in part.
func (s *etcdSpan) checkWriters(h etcdHistory, calls []*etcdCall) error {
	executed, unknown := make(map[int64]*etcdCall), make(map[string][]*etcdCall) // by revision, and by value
	for _, c := range calls {
		switch {
		case c.executedWrite():
			executed[c.revision] = c
		case c.revision == 0:
			unknown[c.value] = append(unknown[c.value], c)
		}
	}

	settled := make(map[*etcdCall]int64) // revisions of puts with an unknown outcome
	for _, v := range s.events {
		if c := executed[v.mod]; !strings.HasPrefix(v.key, keyspacePrefix) || (c != nil && slices.Contains(c.keys, v.key)) {
			continue
		}
		candidates := unknown[v.value] // deletions have no value
		i := slices.IndexFunc(candidates, func(c *etcdCall) bool {
			return slices.Contains(c.keys, v.key) && (!c.conditional || h.modRevision(c.keys[0], v.mod-1) == c.expectedRevision)
		})
		if i < 0 {
			return fmt.Errorf("no call has written %+v", v)
		}
		if c := candidates[i]; c.kind == history.Put {
			if revision := settled[c]; revision != 0 && revision != v.mod {
				return fmt.Errorf("a write was executed at %d and at %d: %v", revision, v.mod, c)
			}
			settled[c] = v.mod
		}
	}

	for c, revision := range settled {
		for _, key := range c.keys {
			if h.versionAt(key, revision).mod != revision {
				return fmt.Errorf("a write was executed only in part, at %d: %v", revision, c)
			}
		}
	}
	return nil
}
