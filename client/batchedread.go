package client

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"math"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/internal/invariant"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/limits"
)

// A batched read (cluster.ShardRead) fetches some keys, or the first page of a range, from one shard without opening a stream.
// This file uses such reads to make a cross-shard read linearizable in one round trip. That needs validation, because each
// shard assigns its own revisions, and may have acknowledged writes above any revision that the client knows.
//
// A shard's mark is a revision up to which it had applied all writes to the read's keys when it last responded. A mark holds
// only within its tenure, which ends when the shard's leader or slots change. One attempt works as follows:
//
//  1. Choose a revision that is at least as high as all marks and everything else that the client has seen.
//  2. Each shard reads at that revision, and reports whether the keys have changed above its own mark.
//  3. If none has, the read is valid. Each shard reached its mark before the attempt began, and found the keys unchanged after it
//     began. So all results were current at the start of the attempt.
//  4. Otherwise, repeat with the marks from the responses. After maxValidatedAttempts, the caller falls back to
//     readAtOneRevision, which briefly blocks writers with a latch.
//
// It would not be enough to check for changes above the read's revision. Take a read at 100, with shard B's mark at 90:
//
//	shard A serves the read, and has no change above 100
//	shard A acknowledges a put of x at 101
//	shard B acknowledges a later put of y at 95, because its clock is behind
//	shard B serves the read, and has no change above 100
//
// The result would have y but lack the earlier x. Checking against B's mark catches the write at 95. The protocol is modeled
// in test/model/reads.pml.

const (
	// maxValidatedAttempts limits the latch-free attempts of a batched read. The first one may only discover the read marks.
	maxValidatedAttempts = attemptsBeforeDelay + 1
	// maxCountedPageKeys is the maximum number of keys per shard that the client fetches and counts itself to avoid a stream.
	maxCountedPageKeys = 64
)

// errContended means that writers have invalidated every attempt, so the read needs latches.
var errContended = errors.New("the keys keep changing")

// readValidated repeats the reads until an attempt is valid, and returns its revision. finishAttempt reports whether the results
// of an attempt are valid. It may also adjust the requests for the next attempt.
func (c *Client) readValidated(
	ctx context.Context, deadline time.Time, reads []*cluster.ShardRead, finishAttempt func([]*cluster.ShardRead) (valid bool),
) (uint64, error) {
	marks := make([]*cluster.ReadMark, len(reads))
	for i, read := range reads {
		marks[i] = read.Shard.ReadMark()
	}

	for range maxValidatedAttempts {
		rev := max(c.cluster.Revision(), 1)
		for _, mark := range marks {
			if mark != nil {
				rev = max(rev, mark.Revision)
			}
		}

		// Without all marks, the attempt only serves to learn them, so it fetches no keys.
		lacksMark := slices.Contains(marks, nil)
		for i, read := range reads {
			read.Request.Revision = rev
			read.Request.Since = &rev
			read.Request.CheckOnly = lacksMark
			if !lacksMark {
				read.Request.Since = &marks[i].Revision
			}
			// R5: a change between the revision and a higher mark would be neither read nor reported.
			invariant.Ordered(*read.Request.Since, rev)
		}
		if err := c.cluster.ReadShards(ctx, deadline, reads); err != nil {
			return 0, err
		}

		advanceMarks(marks, reads)
		if finishAttempt(reads) {
			invariant.Check(!lacksMark, "R6: a read without all marks, which has fetched no keys, is never valid")
			c.cluster.ObserveReadRevision(rev)
			return rev, nil
		}
	}
	return 0, errContended
}

// readOneShard makes a single read linearizable, and returns its revision. It needs neither marks nor a latch, because the leader
// can choose the revision. But an idle shard would choose one below those that the client has seen, and the caller may go on to
// read other shards at it. So the leader chooses only if the keys have changed above the client's revision.
func (c *Client) readOneShard(ctx context.Context, deadline time.Time, read *cluster.ShardRead) (uint64, error) {
	seen := max(c.cluster.Revision(), 1)
	read.Request.Revision, read.Request.Since = seen, &seen
	err := c.cluster.ReadShards(ctx, deadline, []*cluster.ShardRead{read})
	if err == nil && read.Result.Changed {
		read.Request.Revision, read.Request.Since = 0, nil
		err = c.cluster.ReadShards(ctx, deadline, []*cluster.ShardRead{read})
	}
	if err != nil {
		return 0, err
	}
	c.cluster.ObserveReadRevision(read.Result.Revision)
	return read.Result.Revision, nil
}

// advanceMarks replaces the marks with those from the results. A result that was checked without a mark, or against the
// mark of another tenure, proves nothing, so advanceMarks flags it as changed.
func advanceMarks(marks []*cluster.ReadMark, reads []*cluster.ShardRead) {
	for i, read := range reads {
		res := read.Result
		if marks[i] == nil || marks[i].Tenure != res.Tenure {
			res.Changed = true
			res.FirstChange = nil
		}
		marks[i] = &cluster.ReadMark{Revision: res.Resolved, Tenure: res.Tenure}
	}
}

func noneChanged(reads []*cluster.ShardRead) bool {
	return !slices.ContainsFunc(reads, func(read *cluster.ShardRead) bool { return read.Result.Changed })
}

// shardReads returns the batched reads that cover the set. Its groups must not have been split.
func (set *readSet) shardReads() (reads []*cluster.ShardRead) {
	for _, g := range set.groups {
		if set.isSpan() {
			req := &kvdpb.ShardRead{Start: set.span.start, End: set.span.end}
			reads = append(reads, &cluster.ShardRead{Shard: g.shard, Request: req})
		}
		for keys := range slices.Chunk(set.keysByShard[g.shard], limits.MaxShardReadKeys) {
			reads = append(reads, &cluster.ShardRead{Shard: g.shard, Request: &kvdpb.ShardRead{Keys: keys}})
		}
	}
	return reads
}

// checkOnlyReads returns batched reads that close rev for the keys of the sets, but fetch nothing. Unless since is nil, they
// also report changes above it.
func checkOnlyReads(sets []readSet, rev uint64, since *uint64) (reads []*cluster.ShardRead) {
	for i := range sets {
		reads = append(reads, sets[i].shardReads()...)
	}
	for _, read := range reads {
		read.Request.Revision = rev
		read.Request.Since = since
		read.Request.CheckOnly = true
		read.IsIsolated = true // the caller must not wait for the shards of other callers
	}
	return reads
}

// beginBatchedAt starts a scan whose revisions need no validation. revisionOf returns the revision at which to read a group,
// or 0 for the latest.
func (s *scan) beginBatchedAt(groups []slotGroup, revisionOf func(slotGroup) uint64) error {
	fetches := make([]*fetch, len(groups))
	reads := make([]*cluster.ShardRead, len(groups))
	for i, g := range groups {
		fetches[i], reads[i] = s.newBatchedFetch(g, revisionOf(g), len(groups))
	}

	if err := s.client.cluster.ReadShards(s.ctx, s.retry.Deadline, reads); err != nil {
		return err
	}
	return s.continueAfterFirstPages(fetches, reads)
}

// beginValidated starts a linearizable scan, at the revision that readValidated chooses.
func (s *scan) beginValidated(groups []slotGroup) error {
	fetches := make([]*fetch, len(groups))
	reads := make([]*cluster.ShardRead, len(groups))
	for i, g := range groups {
		fetches[i], reads[i] = s.newBatchedFetch(g, 0 /* rev */, len(groups))
	}

	if _, err := s.client.readValidated(s.ctx, s.retry.Deadline, reads, s.acceptOrPrepareRetry); err != nil {
		return err
	}
	return s.continueAfterFirstPages(fetches, reads)
}

// newBatchedFetch returns the fetch for a group, which is not running yet, and the batched read for its first page.
func (s *scan) newBatchedFetch(g slotGroup, rev uint64, groups int) (*fetch, *cluster.ShardRead) {
	f := s.client.newFetch(g, &s.opts, s.span, 0 /* rev */, groups)
	f.revision = rev
	return f, &cluster.ShardRead{Shard: g.shard, Request: f.firstPageRequest(groups)}
}

// continueAfterFirstPages passes the results of the batched reads to the scan, and starts streams only for groups with more
// pages.
func (s *scan) continueAfterFirstPages(fetches []*fetch, reads []*cluster.ShardRead) error {
	if err := s.open(); err != nil {
		return err
	}
	for i, f := range fetches {
		s.addSourceAfter(f, reads[i])
	}
	return nil
}

// firstPageRequest returns the batched read for the fetch's first page. groups is the number of groups in the scan.
func (f *fetch) firstPageRequest(groups int) *kvdpb.ShardRead {
	// Two standard deviations above a shard's share of the limit: about 2% of the pages are too short.
	share := float64(f.remaining) / float64(groups)
	limit := min(uint64(share+2*math.Sqrt(share))+1, f.remaining)
	if f.opts.countOnly {
		limit = maxCountedPageKeys
	}
	return &kvdpb.ShardRead{
		Start:        f.start,
		End:          f.end,
		Scope:        f.scope,
		Slots:        f.slotsToList(f.client.cluster.HeaderFor(f.group.shard)),
		Revision:     f.revision,
		Limit:        cmp.Or(f.opts.firstBatch, limit),
		Reverse:      f.opts.reverse,
		KeysOnly:     f.opts.keysOnly || f.opts.countOnly,
		LocateChange: f.opts.onlyReturnedKeys,
		Grouping:     f.opts.grouping,
	}
}

// addSourceAfter adds a source whose first page has been read, and starts its fetch if there are more.
func (s *scan) addSourceAfter(f *fetch, read *cluster.ShardRead) {
	res := read.Result
	page := &kvdpb.RangeResponse{Revision: res.Revision, Kvs: res.Kvs, More: res.More && f.opts.limit > 0}
	if f.opts.countOnly { // if there are more keys, the stream counts all of them again
		page.Kvs = nil
		page.Count = uint64(len(res.Kvs))
	}
	_ = f.deliver(context.WithoutCancel(s.ctx), page) // the channel has space for one page
	s.sources = append(s.sources, &shardSource{group: f.group, fetch: f, revision: f.revision})

	limitReached := f.opts.limit > 0 && !f.truncated
	if !res.More || limitReached {
		close(f.pages)
		return
	}

	ctx := s.fetchCtx
	s.fetches.Go(func() { f.run(ctx) })
}

// acceptOrPrepareRetry reports whether the keys that the scan will return are unchanged. For example, if a scan with a limit
// of 2 has found a, b and c, a change to c is harmless. After any change, it also prepares a retry: it updates s.neededSpan,
// and raises the limits of truncated reads.
func (s *scan) acceptOrPrepareRetry(reads []*cluster.ShardRead) bool {
	if noneChanged(reads) {
		return true
	}

	var kvs []*kvdpb.KeyValue
	for _, read := range reads {
		kvs = append(kvs, read.Result.Kvs...)
	}
	s.neededSpan = s.spanOfLimit(kvs)

	valid := true
	for _, read := range reads {
		res := read.Result
		mayAffectResult := len(res.FirstChange) == 0 || s.neededSpan.contains(string(res.FirstChange))
		if res.Changed && mayAffectResult {
			valid = false
		}
		if res.More && s.opts.onlyReturnedKeys { // one shard may have all returned keys
			read.Request.Limit = uint64(s.opts.limit)
		}
	}
	return valid
}

// spanOfLimit returns the part of the range in which the scan reaches its limit. Only that part needs validation. kvs is
// any subset of the snapshot's keys, and is sorted in place.
func (s *scan) spanOfLimit(kvs []*kvdpb.KeyValue) span {
	sp, limit := s.span, s.opts.limit
	if !s.opts.onlyReturnedKeys || len(kvs) < limit {
		return sp
	}

	slices.SortFunc(kvs, func(a, b *kvdpb.KeyValue) int { return bytes.Compare(a.Key, b.Key) })
	if s.opts.reverse {
		sp.start = kvs[len(kvs)-limit].Key
	} else {
		sp.end = keyAfter(kvs[limit-1].Key)
	}
	return sp
}
