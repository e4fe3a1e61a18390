package workload

import (
	"fmt"
	"slices"
	"sort"
	"strconv"
	"time"

	"github.com/kvd-io/kvd/client"
)

// denseVersion is a version of a key, or its deletion.
type denseVersion struct {
	*client.Event
	seenAt   time.Time // by the watch
	seenTick int64
	writer   *denseOp // set by the checker
}

func (v *denseVersion) acknowledgedBefore(t time.Time) bool {
	return !v.writer.ended.IsZero() && v.writer.ended.Before(t)
}

// denseChecker checks the history of a Dense whose clients have all stopped.
type denseChecker struct {
	*Dense
	byKey map[string][]*denseVersion
}

// Check checks strict serializability, the bounds of stale reads, the watches, and that no key has expired early.
func (d *Dense) Check() error {
	if err := d.firstErr.get(); err != nil || d.lastRevision == 0 {
		return err // the history is incomplete
	}
	d.Recorder.CountChecked(len(d.ops))

	c := &denseChecker{Dense: d, byKey: make(map[string][]*denseVersion)}
	for _, v := range d.versions {
		c.byKey[v.KV.Key] = append(c.byKey[v.KV.Key], v)
		if value, ok := d.values[denseVersionID{v.KV.Key, v.KV.ModRevision}]; ok && value != string(v.KV.Value) {
			d.failf("a read returned %q for the version %+v", value, v.KV)
		}
	}
	for _, o := range d.ops {
		c.matchWrites(o)
	}
	for _, versions := range c.byKey {
		c.checkVersions(versions)
	}

	c.checkOrder()
	for _, w := range d.watches {
		c.checkWatch(w)
	}
	return d.firstErr.get()
}

// indexAt returns the index of a key's version at a revision, or -1.
func (c *denseChecker) indexAt(key string, revision uint64) int {
	versions := c.byKey[key]
	return sort.Search(len(versions), func(i int) bool { return versions[i].KV.ModRevision > revision }) - 1
}

// keyAt returns a key as of a revision, or the zero value if it did not exist.
func (c *denseChecker) keyAt(key string, revision uint64) client.KeyValue {
	if i := c.indexAt(key, revision); i >= 0 && !c.byKey[key][i].Deleted {
		return c.byKey[key][i].KV
	}
	return client.KeyValue{}
}

// matchWrites makes an operation the writer of its versions, and checks their contents.
func (c *denseChecker) matchWrites(o *denseOp) {
	for _, w := range o.writes {
		if w.delta != 0 && o.revision == 0 {
			o.revision = c.findIncrement(w, o.sum)
		}

		before := c.keyAt(w.key, o.revision-1)
		i := c.indexAt(w.key, o.revision)
		if i < 0 || c.byKey[w.key][i].KV.ModRevision != o.revision {
			if !w.deletes || before.Version != 0 {
				c.failf("the write of %q by %v is lost", w.key, o)
			}
			continue
		}

		v := c.byKey[w.key][i]
		v.writer = o
		if w.delta != 0 {
			w.value = fmt.Sprint(o.sum)
		}
		if w.delta != 0 && before.Version != 0 { // an increment sets a TTL only when it creates the key
			w.ttl, w.lease = 0, before.Lease
		}
		if !w.produces(v.Event, before) {
			c.failf("%v wrote %+v after %+v", o, v.Event, before)
		}
	}
}

func (w denseWrite) produces(e *client.Event, before client.KeyValue) bool {
	switch {
	case w.deletes || e.Deleted:
		return w.deletes && e.Deleted && !e.Expired
	case string(e.KV.Value) != w.value:
		return false
	case w.ttl > 0:
		return e.KV.Lease != 0 && e.KV.Lease != before.Lease
	}
	return e.KV.Lease == w.lease
}

// findIncrement returns the revision of an increment, which its response lacks, or 0.
func (c *denseChecker) findIncrement(w denseWrite, sum int64) uint64 {
	var before int64
	for _, v := range c.byKey[w.key] {
		value, _ := strconv.ParseInt(string(v.KV.Value), 10, 64) // 0 after a deletion
		if value == sum && sum-before == w.delta {
			return v.KV.ModRevision
		}
		before = value
	}
	return 0
}

// checkVersions checks that the versions of a key follow each other. Those without a writer must be expiries.
func (c *denseChecker) checkVersions(versions []*denseVersion) {
	var before client.KeyValue
	var ttlWriter *denseOp
	for _, v := range versions {
		follows := v.KV.Version == before.Version+1
		if v.Deleted {
			follows = before.Version != 0
		}
		if !follows || (v.Prev != nil && v.Prev.ModRevision != before.ModRevision) {
			c.failf("the version %+v with the previous one %+v follows %+v", v.KV, v.Prev, before)
		}

		if v.writer == nil {
			c.checkExpiry(v, before, ttlWriter)
			v.writer = &denseOp{name: "expiry", revision: v.KV.ModRevision, end: v.seenTick, writes: []denseWrite{{key: v.KV.Key, deletes: true}}}
			c.ops = append(c.ops, v.writer)
		}

		if v.KV.Lease != before.Lease {
			ttlWriter = v.writer
		}
		before = v.KV
		if v.Deleted {
			before = client.KeyValue{}
		}
	}
}

func (c *denseChecker) checkExpiry(v *denseVersion, before client.KeyValue, ttlWriter *denseOp) {
	if !v.Deleted || before.Lease == 0 {
		c.failf("no successful operation wrote %+v after %+v", v.KV, before)
		return
	}

	lived := v.seenAt.Sub(ttlWriter.began)
	isElapsed := func(w denseWrite) bool { return w.key == v.KV.Key && w.ttl <= lived }
	if !slices.ContainsFunc(ttlWriter.writes, isElapsed) {
		c.failf("%q expired %v after %v", v.KV.Key, lived, ttlWriter)
	}
}

// readsMatch reports whether the reads of an operation saw the keys as of a revision.
func (c *denseChecker) readsMatch(o *denseOp, revision uint64) bool {
	for _, read := range o.reads {
		count := 0
		for _, key := range read.keys {
			want := c.keyAt(key, revision).ModRevision
			if want != 0 {
				count++
			}
			if read.found != nil && read.found[key] != want {
				return false
			}
		}
		if read.found == nil && read.count != count {
			return false
		}
	}
	return true
}

// checkStaleness checks that a stale read has every write that was acknowledged before its bound.
func (c *denseChecker) checkStaleness(o *denseOp) {
	read := o.reads[0]
	for _, key := range read.keys {
		versions := c.byKey[key]
		oldest := len(versions) - 1
		for oldest >= 0 && !versions[oldest].acknowledgedBefore(o.began.Add(-o.staleness)) {
			oldest--
		}

		isRead := func(v *denseVersion) bool {
			return v.KV.ModRevision == read.found[key] || (v.Deleted && read.found[key] == 0)
		}
		if oldest >= 0 && !slices.ContainsFunc(versions[oldest:], isRead) {
			c.failf("%v reported a staleness of %v, but missed %q of %v", o, o.staleness, key, versions[oldest].writer)
		}
	}
}

// checkSnapshot checks that a Snapshot read reflects what its client has written and read before.
func (c *denseChecker) checkSnapshot(o *denseOp) {
	for _, earlier := range c.ops {
		if earlier.client != o.client || earlier.end > o.start {
			continue
		}
		for _, key := range o.reads[0].keys {
			var seen uint64
			if slices.ContainsFunc(earlier.writes, func(w denseWrite) bool { return w.key == key }) {
				seen = earlier.revision
			}
			for _, read := range earlier.reads {
				seen = max(seen, read.found[key])
			}
			if c.indexAt(key, seen) > c.indexAt(key, o.revision) {
				c.failf("the snapshot %v is older than its client's %v", o, earlier)
			}
		}
	}
}
