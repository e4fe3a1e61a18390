package workload

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/queue"
)

// shopChecker replays the revisions of a round. This file checks the markers and counters, and shopjobs.go the queue.
type shopChecker struct {
	*shopRound
	shop   *Shop
	prefix queue.Prefix
	err    error // the first violation

	revision  uint64 // the one being replayed
	keys      map[string]client.KeyValue
	revisions map[*shopOp]uint64 // of the requests that have written
	counters  map[string][]counterVersion

	everStored map[string]bool // keys
	pushedJobs map[string]bool // by the ID of their push
	deadJobs   map[string]bool // until a retry gives them their names back
	names      map[string][]nameVersion
	removals   map[string][]jobRemoval // by name
}

// counterVersion is a value of a counter. The first version is 0, and has no writer.
type counterVersion struct {
	value  int64
	writer *shopOp
}

// shopCommit is a transaction in the revision that is being replayed. There can be several, because shards can use the same revision.
type shopCommit struct {
	*shopOp
	tookElse   bool
	isInFlight bool // the delivery that it acknowledges has existed until now
}

func (c *shopChecker) failf(format string, args ...any) {
	if c.err == nil {
		c.err = fmt.Errorf(format, args...)
	}
}

// checkRound returns the first violation in a round whose watches have ended.
func (s *Shop) checkRound(ctx context.Context, cl *client.Client, r *shopRound) error {
	c := &shopChecker{
		shopRound:  r,
		shop:       s,
		prefix:     queue.PrefixOf(r.queue),
		keys:       make(map[string]client.KeyValue),
		revisions:  make(map[*shopOp]uint64),
		counters:   make(map[string][]counterVersion),
		everStored: make(map[string]bool),
		pushedJobs: make(map[string]bool),
		deadJobs:   make(map[string]bool),
		names:      make(map[string][]nameVersion),
		removals:   make(map[string][]jobRemoval),
	}
	for _, name := range shopJobNames {
		c.names[name] = []nameVersion{{state: concurrency.JobNone}}
	}

	byRevision := make(map[uint64][]shopChange)
	for _, change := range slices.Concat(r.changes[:]...) {
		byRevision[change.KV.ModRevision] = append(byRevision[change.KV.ModRevision], change)
	}
	// The last revision ends the round. Its watches may have stopped halfway through another write with that revision.
	revisions := slices.Sorted(maps.Keys(byRevision))
	end := revisions[len(revisions)-1]
	for _, revision := range revisions[:len(revisions)-1] {
		c.revision = revision
		c.replay(byRevision[revision])
	}

	c.checkStoredKeys(ctx, cl, end-1)
	for _, o := range r.ops {
		c.checkOutcome(o)
	}
	c.checkDeliveries()
	for _, name := range shopJobNames {
		c.checkUnmarkedRequests(name)
	}
	s.Reached(pathShopChecked)
	return c.err
}

// replay applies and checks the changes of one revision.
func (c *shopChecker) replay(changes []shopChange) {
	commits := c.findCommits(changes)
	var seenAt time.Time
	for _, change := range changes {
		key := change.KV.Key
		c.keys[key] = change.KV
		c.everStored[key] = true
		if change.Deleted {
			delete(c.keys, key)
		}
		if strings.HasPrefix(key, string(c.prefix)) {
			seenAt = change.seenAt
		}
	}
	c.replayCounters(changes, commits)
	c.replayNames(commits, seenAt)
}

// findCommits returns the transactions whose markers are among the changes, which have not been applied yet.
func (c *shopChecker) findCommits(changes []shopChange) (commits []shopCommit) {
	for _, change := range changes {
		id, isMarker := strings.CutPrefix(change.KV.Key, c.markerKey(""))
		if !isMarker {
			continue
		}

		commit := shopCommit{shopOp: c.ops[id], tookElse: string(change.KV.Value) == elseBranch}
		_, commit.isInFlight = c.keys[c.prefix.TakenKey(commit.ack)]
		switch {
		case c.revisions[commit.shopOp] != 0:
			c.failf("%v was executed twice, at the revisions %d and %d", commit.shopOp, c.revisions[commit.shopOp], c.revision)
		case commit.wroteNothing():
			c.failf("%v was executed at revision %d, despite its error", commit.shopOp, c.revision)
		case commit.outcome == shopExecuted && commit.ranElse != commit.tookElse:
			c.failf("%v reports the wrong branch", commit.shopOp)
		}
		c.revisions[commit.shopOp] = c.revision
		commits = append(commits, commit)
	}
	return commits
}

// replayCounters checks that the counters have changed by exactly the increments of the commits, and that callers have got their sums.
func (c *shopChecker) replayCounters(changes []shopChange, commits []shopCommit) {
	unexplained := make(map[string]int64)
	for _, change := range changes {
		if key := change.KV.Key; strings.HasPrefix(key, c.key("")) && !strings.HasPrefix(key, c.markerKey("")) {
			unexplained[key], _ = strconv.ParseInt(string(change.KV.Value), 10, 64) // any other value fails below
		}
	}

	for _, commit := range commits {
		if commit.tookElse {
			continue
		}
		for i, increment := range commit.increments {
			versions := c.versionsOf(increment.key)
			want := versions[len(versions)-1].value + increment.add
			got, hasChanged := unexplained[increment.key]
			switch {
			case !hasChanged || got != want || got < 0:
				c.failf("%v has left %s at %d (changed: %v) at revision %d, want %d, and at least 0", commit.shopOp, increment.key, got, hasChanged, c.revision, want)
			case commit.outcome == shopExecuted && (i >= len(commit.sums) || commit.sums[i] != got):
				c.failf("%v has the wrong sum for %s, want %d", commit.shopOp, increment.key, got)
			}
			c.counters[increment.key] = append(versions, counterVersion{got, commit.shopOp})
			delete(unexplained, increment.key)
		}
	}
	if len(unexplained) > 0 {
		c.failf("no transaction explains the counters %v at revision %d", unexplained, c.revision)
	}
}

func (c *shopChecker) versionsOf(counter string) []counterVersion {
	if versions, ok := c.counters[counter]; ok {
		return versions
	}
	return []counterVersion{{}}
}

// checkStoredKeys compares the replayed keys with a read, unless a fault or a compaction prevents that.
func (c *shopChecker) checkStoredKeys(ctx context.Context, cl *client.Client, revision uint64) {
	ctx, cancel := context.WithTimeout(ctx, c.shop.CallTimeout)
	defer cancel()
	stored := make(map[string]client.KeyValue)
	for _, prefix := range c.prefixes {
		for kv, err := range cl.Range(ctx, client.Prefix(prefix), client.AtRevision(revision)) {
			if err != nil {
				return
			}
			stored[kv.Key] = kv
		}
	}
	if !maps.EqualFunc(stored, c.keys, func(a, b client.KeyValue) bool { return a.ModRevision == b.ModRevision }) {
		c.failf("the watches have shown %d keys at revision %d, but %d are stored, or they differ", len(c.keys), revision, len(stored))
	}
}

// checkOutcome checks that a reported write has happened, and that a reported shortage has existed.
func (c *shopChecker) checkOutcome(o *shopOp) {
	if o.outcome == shopExecuted && c.revisions[o] == 0 && (o.isTxn || o.pushed) {
		c.failf("%v is lost", o)
	}
	if o.outcome != shopSoldOut {
		return
	}

	c.shop.Reached(pathShopSoldOut)
	index := slices.IndexFunc(o.increments, func(increment shopIncrement) bool { return increment.key == o.soldOut })
	versions := c.versionsOf(o.soldOut)
	for i, version := range versions {
		next := new(shopOp)
		if i+1 < len(versions) {
			next = versions[i+1].writer
		}
		hadBegun := !cmp.Or(version.writer, o).start.After(o.end)
		wasOver := next.outcome == shopExecuted && next.end.Before(o.start)
		if index >= 0 && hadBegun && !wasOver && version.value+o.increments[index].add < 0 {
			return
		}
	}
	c.failf("%v reports that %q is sold out, but it had enough during the whole request", o, o.soldOut)
}
