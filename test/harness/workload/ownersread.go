package workload

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/test/harness/history"
)

func collectAll[T any](results iter.Seq2[T, error]) (items []T, err error) {
	for item, err := range results {
		if err != nil {
			return nil, err
		}
		items = append(items, item)
	}
	return items, nil
}

// readOnce reads in a random way. A form that leaves read.want nil has recorded its own checks.
func (o *owner) readOnce(ctx context.Context, cl *client.Client, rng *rand.Rand) {
	ctx, cancel := context.WithTimeout(ctx, o.CallTimeout)
	defer cancel()
	form := drawFrom(rng, o.readKey, o.readKeys, o.readCount, o.readList, o.readHistory, o.readTxn)
	form = drawFrom(rng, form, o.readRange, o.readTransact)

	read := o.beginRead()
	err := form(ctx, cl, read, rng)
	o.recordRead(cl, history.CallGet, read.request, err)
	if err == nil && read.want != nil {
		o.endRead(read)
	}
}

// someConsistency draws whether a read is linearizable, stale, or of the past.
func (o *owner) someConsistency(read *ownedRead, rng *rand.Rand, mayBeStale bool) client.ReadOption {
	switch revision, kind := o.recentRevision(rng), rng.IntN(9); {
	case kind < 2 && revision > 0:
		read.description = "past "
		read.request = history.Arbitrary
		read.first = 0
		read.revision = revision
		return client.AtRevision(revision)
	case kind < 5 && mayBeStale:
		return read.allowStale()
	case kind == 5:
		read.description = "snapshot "
		read.first = 0
		return client.Snapshot()
	default:
		return client.AtRevision(0)
	}
}

func (r *ownedRead) allowStale() client.ReadOption {
	r.description = "stale "
	r.staleness = new(time.Duration)
	return client.Stale()
}

// setInfo records what a response says about its snapshot.
func (r *ownedRead) setInfo(revision uint64, staleness time.Duration) {
	switch {
	case r.staleness != nil:
		r.staleness = &staleness
		r.description += fmt.Sprint(" within ", staleness)
	case r.revision == 0:
		r.revision = revision
	}
}

func (o *owner) readKey(ctx context.Context, cl *client.Client, read *ownedRead, rng *rand.Rand) error {
	key := drawFrom(rng, o.keys...)
	instant := rng.IntN(4) == 0
	option := client.Instant()
	if !instant {
		option = o.someConsistency(read, rng, true)
	}

	result, err := cl.GetWithInfo(ctx, key, option)
	read.description += fmt.Sprintf("Get %q", key)
	read.want = func(keys ownedKeys) string { return describeKVs(keys.pick([]string{key})...) }
	if result.Found {
		read.got = describeKVs(result.KV)
	}
	if instant || read.staleness != nil {
		read.setInfo(result.Revision, result.Staleness)
	}
	return err
}

func (o *owner) readKeys(ctx context.Context, cl *client.Client, read *ownedRead, rng *rand.Rand) error {
	return o.getMany(ctx, cl, read, o.someKeys(rng, 1+rng.IntN(len(o.keys))), o.someConsistency(read, rng, false))
}

func (o *owner) getMany(ctx context.Context, cl *client.Client, read *ownedRead, wanted []string, options ...client.GetOption) error {
	result, err := cl.GetMany(ctx, wanted, options...)
	read.description += fmt.Sprintf("GetMany %q", wanted)
	read.want = func(keys ownedKeys) string { return describeKVs(keys.pick(wanted)...) }
	read.got = read.want(result.KVs)
	read.setInfo(result.Revision, 0)
	return err
}

func (o *owner) readRange(ctx context.Context, cl *client.Client, read *ownedRead, rng *rand.Rand) error {
	read.request = history.Resumed
	consistency := o.someConsistency(read, rng, true)
	selected := o.someRange(rng, read.staleness == nil)
	read.description += "Range " + selected.description

	var info client.RangeInfo
	kvs, err := collectAll(cl.Range(ctx, append(selected.options, consistency, client.Info(&info))...))
	if err == nil {
		read.setInfo(info.Revision, info.Staleness)
		o.endRange(*read, selected, kvs)
	}
	return err
}

// readPages reads a range in small pages, with time for writes and slot moves between them.
func (o *owner) readPages(ctx context.Context, cl *client.Client, rng *rand.Rand) {
	pauseRandomly(ctx, rng, 300*time.Millisecond)
	read := o.beginRead()
	read.request = history.Resumed
	selected := o.someRange(rng, false)
	options := slices.Concat(selected.options, []client.RangeOption{client.Limit(drawFrom(rng, 1, 1, 1, 1, 3))})
	if rng.IntN(4) == 0 {
		options = append(options, o.someConsistency(read, rng, false))
	} else {
		options = append(options, read.allowStale()) // each shard may use a different revision
	}
	read.description += "RangePage " + selected.description
	past := read.revision != 0
	maxPause := drawFrom(rng, time.Second, 10*time.Second, 10*time.Second)

	var kvs []client.KeyValue
	for token := ""; token == "" || pauseRandomly(ctx, rng, maxPause); {
		var page client.Page
		var err error
		triesOtherRevision := read.staleness == nil && token != ""
		if triesOtherRevision {
			// Unless this is rejected, the page must continue the token's snapshot.
			page, err = cl.RangePage(ctx, append(slices.Clip(options), client.AtRevision(o.LastRevision()))...)
		}
		if !triesOtherRevision || errors.Is(err, client.ErrInvalid) {
			page, err = cl.RangePage(ctx, options...)
		}
		o.recordRead(cl, history.CallRange, read.request, err)
		if err != nil {
			return
		}
		if token == "" {
			read.setInfo(page.Revision, page.Staleness)
		} else {
			maxPause = 100 * time.Millisecond
		}

		kvs = append(kvs, page.KVs...)
		token = page.NextToken
		if token == "" {
			o.endRange(*read, selected, kvs)
			return
		}
		options = append(options, client.PageToken(token), client.Limit(1+rng.IntN(len(o.keys))))
		if past && rng.IntN(2) == 0 {
			options = append(options, client.AtRevision(0)) // the token has the revision
		}
	}
}

// endRange records the result of a range. A stale one is split into the parts that must be consistent.
func (o *owner) endRange(read ownedRead, selected ownedRange, kvs []client.KeyValue) {
	partOf := func(key string) any {
		switch {
		case read.staleness == nil:
			return nil
		case o.SlotsMove:
			return key
		default:
			return slot.Of([]byte(key))
		}
	}

	parts := make(map[any][]string)
	for _, key := range selected.keys {
		parts[partOf(key)] = append(parts[partOf(key)], key)
	}
	for part, keys := range parts {
		read, selected := read, selected
		selected.keys = keys
		read.want = selected.want
		for _, kv := range kvs {
			if partOf(kv.Key) == part || parts[partOf(kv.Key)] == nil {
				read.got += describeKVs(kv)
			}
		}
		o.endRead(&read)
	}
}

func (o *owner) readCount(ctx context.Context, cl *client.Client, read *ownedRead, rng *rand.Rand) error {
	prefix := o.somePrefix(rng)
	result, err := cl.Count(ctx, client.Prefix(prefix), o.someConsistency(read, rng, false))
	read.description += "Count " + prefix
	read.got = fmt.Sprint(result.Count)
	read.want = func(keys ownedKeys) string { return fmt.Sprint(len(keys.pick(o.keysIn(prefix)))) }
	read.setInfo(result.Revision, 0)
	return err
}

func (o *owner) readList(ctx context.Context, cl *client.Client, read *ownedRead, rng *rand.Rand) error {
	prefix := o.somePrefix(rng)
	entries, err := collectAll(cl.List(ctx, prefix, ""))
	read.request = history.Resumed
	read.description = "List " + prefix
	read.got = fmt.Sprint(entries)
	read.want = func(keys ownedKeys) string {
		var want []client.Entry
		for _, kv := range keys.pick(o.keysIn(prefix)) {
			names := strings.SplitAfter(kv.Key[len(prefix):], "/")
			want = append(want, client.Entry{Name: prefix + names[0], Folder: len(names) > 1})
		}
		return fmt.Sprint(slices.Compact(want))
	}
	return err
}

// readHistory checks that the newest version is current, and that none is missing between it and the oldest.
func (o *owner) readHistory(ctx context.Context, cl *client.Client, read *ownedRead, rng *rand.Rand) error {
	key := drawFrom(rng, o.keys...)
	versions, err := collectAll(cl.History(ctx, key))
	read.request = history.Resumed
	read.description = fmt.Sprintf("History %q", key)
	read.want = func(keys ownedKeys) string { return describeKVs(keys.pick([]string{key})...) }
	if len(versions) == 0 {
		return err
	}
	if !versions[0].Deleted {
		read.got = describeKVs(versions[0].KeyValue)
	}

	span := &ownedWatch{
		description: read.description + " at " + clockText(read.startedAt),
		after:       versions[len(versions)-1].ModRevision - 1,
		upTo:        versions[0].ModRevision,
		selected:    func(changed string, _ bool) bool { return changed == key },
	}
	for _, version := range versions {
		span.events = append(span.events, &client.Event{KV: version.KeyValue, Deleted: version.Deleted})
	}
	o.endWatch(span)
	return nil
}

func (o *owner) readTxn(ctx context.Context, cl *client.Client, read *ownedRead, rng *rand.Rand) error {
	ops := []ownedOp{o.readOp(rng), o.readOp(rng)}
	result, err := cl.Txn(ctx, client.Txn{Then: clientOps(ops)})
	for _, op := range result.Results {
		err = errors.Join(err, op.Err)
		read.got += o.describeResult(op) + ";"
	}

	read.description = fmt.Sprint("Txn ", ops)
	read.want = func(keys ownedKeys) string { return ops[0].apply(keys, 0) + ";" + ops[1].apply(keys, 0) + ";" }
	read.setInfo(result.Revision, 0)
	return err
}

var errDeclined = errors.New("the function declines to commit")

// readTransact reads in a Transact that writes nothing. Its reads must be valid even if the function fails.
func (o *owner) readTransact(ctx context.Context, cl *client.Client, read *ownedRead, rng *rand.Rand) error {
	wanted := o.someKeys(rng, drawFrom(rng, 1, 2, 2, 2, 3))
	var ranges []ownedRange
	if rng.IntN(3) == 0 {
		ranges = append(ranges, o.someRange(rng, true))
	}
	read.description = fmt.Sprintf("Transact %q and %d ranges", wanted, len(ranges))
	read.want = func(keys ownedKeys) string {
		want := describeKVs(keys.pick(wanted)...)
		for _, selected := range ranges {
			want += ";" + selected.want(keys)
		}
		return want
	}

	revision, err := cl.Transact(ctx, func(tx *client.Tx) error {
		read.got = ""
		for _, key := range wanted {
			kv, err := tx.Get(key)
			if err == nil {
				read.got += describeKVs(kv)
			} else if !errors.Is(err, client.ErrNotFound) {
				return err
			}
		}
		for _, selected := range ranges {
			kvs, err := collectAll(tx.Range(selected.options...))
			if err != nil {
				return err
			}
			read.got += ";" + describeKVs(kvs...)
		}

		pauseRandomly(ctx, rng, drawFrom(rng, 1, 1, 500*time.Millisecond))
		return drawFrom(rng, nil, nil, errDeclined)
	})
	if errors.Is(err, errDeclined) {
		return nil
	}
	read.setInfo(revision, 0)
	return err
}
