package client

import (
	"bytes"
	"context"
	"errors"
	"math"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/limits"
)

const (
	// maxValidatedRounds limits the latch-free attempts of a batched read. The first round may only discover the read marks.
	maxValidatedRounds = attemptsBeforeDelay + 1
	// maxCountedPageKeys is the maximum number of keys per shard that the client fetches and counts itself to avoid a stream.
	maxCountedPageKeys = 64
)

// errContended means that writers have invalidated every round, so the read needs latches.
var errContended = errors.New("the keys keep changing")

// readValidated makes reads of several shards linearizable in one round trip, and returns their revision.
//
// Each shard reports whether its keys have changed above its mark, which it had reached before the round began. If none has,
// all results were current when the round began. The read's revision cannot replace the marks: a shard may still write below
// it during the round, after another one has acknowledged a write above it. See test/model/reads.pml.
//
// isValid decides from the results whether a round has succeeded.
func (c *Client) readValidated(
	ctx context.Context, deadline time.Time, reads []*cluster.ShardRead, isValid func([]*cluster.ShardRead) bool,
) (uint64, error) {
	marks := make([]*cluster.ReadMark, len(reads))
	for i, read := range reads {
		marks[i] = read.Shard.ReadMark()
	}

	for range maxValidatedRounds {
		rev := max(c.cluster.Revision(), 1)
		for _, mark := range marks {
			if mark != nil {
				rev = max(rev, mark.Revision)
			}
		}

		lacksMark := slices.Contains(marks, nil)
		for i, read := range reads {
			read.Request.Revision = rev
			read.Request.Since = &rev
			read.Request.CheckOnly = lacksMark
			if !lacksMark {
				read.Request.Since = &marks[i].Revision
			}
		}
		if err := c.cluster.ReadShards(ctx, deadline, reads); err != nil {
			return 0, err
		}

		for i, read := range reads {
			res := read.Result
			if marks[i] == nil || marks[i].Tenure != res.Tenure {
				res.Changed = true
				res.FirstChange = nil
			}
			marks[i] = &cluster.ReadMark{Revision: res.Resolved, Tenure: res.Tenure}
		}
		if isValid(reads) {
			c.cluster.ObserveReadRevision(rev)
			return rev, nil
		}
	}
	return 0, errContended
}

func noneChanged(reads []*cluster.ShardRead) bool {
	return !slices.ContainsFunc(reads, func(read *cluster.ShardRead) bool { return read.Result.Changed })
}

// shardReads returns the batched reads that cover the set. Its groups must not have been split.
func (set *readSet) shardReads() (reads []*cluster.ShardRead) {
	for _, g := range set.groups {
		if set.keysByShard == nil {
			req := &kvdpb.ShardRead{Start: set.span.start, End: set.span.end}
			reads = append(reads, &cluster.ShardRead{Shard: g.shard, Request: req})
		}
		for keys := range slices.Chunk(set.keysByShard[g.shard], limits.MaxShardReadKeys) {
			reads = append(reads, &cluster.ShardRead{Shard: g.shard, Request: &kvdpb.ShardRead{Keys: keys}})
		}
	}
	return reads
}

// beginBatched fetches the first page of every group with batched reads, and starts streams only for groups with more
// pages. revisionOf returns the revision at which to read a group, or 0 for the latest. If revisionOf is nil, the read is
// validated.
func (s *scan) beginBatched(groups []slotGroup, revisionOf func(slotGroup) uint64) (err error) {
	c := s.client
	fetches := make([]*fetch, len(groups))
	reads := make([]*cluster.ShardRead, len(groups))
	for i, g := range groups {
		fetches[i] = c.newFetch(g, &s.opts, s.span, 0 /* rev */, len(groups))
		if revisionOf != nil {
			fetches[i].revision = revisionOf(g)
		}
		reads[i] = &cluster.ShardRead{Shard: g.shard, Request: fetches[i].firstPageRequest(len(groups))}
	}

	if revisionOf == nil {
		_, err = c.readValidated(s.ctx, s.retry.Deadline, reads, s.checkFirstPages)
	} else {
		err = c.cluster.ReadShards(s.ctx, s.retry.Deadline, reads)
	}
	if err != nil {
		return err
	}

	if err := s.startFetches(nil /* groups */, nil /* revisionOf */); err != nil {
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
		Slots:        f.slotsToList(f.client.cluster.HeaderFor(f.group.shard)),
		Revision:     f.revision,
		Limit:        limit,
		Reverse:      f.opts.reverse,
		KeysOnly:     f.opts.keysOnly || f.opts.countOnly,
		LocateChange: f.opts.onlyReturnedKeys,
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

// checkFirstPages reports whether the keys that the scan will return are unchanged. If not, it prepares the next round.
func (s *scan) checkFirstPages(reads []*cluster.ShardRead) bool {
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
