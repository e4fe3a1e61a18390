package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// A failed commit does not say which of its compares has failed. Most conflicts end in a successful retry, which should not pay for
// that information. So the client finds the key afterwards, and only for a transaction that gives up.

// conflictSearchTimeout is how long the search for the key of a conflict may outlast the deadline of its transaction.
const conflictSearchTimeout = 250 * time.Millisecond

// FindConflict returns a key that fails one of the compares now, or "" if it finds none. It skips compares of values, and takes no
// latch. It returns the same errors as Get, except ErrNotFound.
func (in Internal) FindConflict(ctx context.Context, compares []Compare) (string, error) {
	var keys, ranges []Compare
	for _, c := range compares {
		if c.err != nil {
			return "", c.err
		}
		switch c.pb.GetTarget().(type) {
		case *kvdpb.Compare_Value:
		case *kvdpb.Compare_Unchanged:
			ranges = append(ranges, c)
		default:
			keys = append(keys, c)
		}
	}
	if len(ranges) > MaxTxnRanges {
		return "", &explainedError{Kind: ErrInvalid, Message: fmt.Sprintf("%d compares of ranges, the limit is %d", len(ranges), MaxTxnRanges)}
	}

	key, err := in.findChangedKey(ctx, keys)
	if key != "" || err != nil {
		return key, err
	}
	return in.client.findChangeInRanges(ctx, ranges)
}

// findChangedKey returns the most recently written key whose compare fails. If several have changed, it is most likely the hot one.
func (in Internal) findChangedKey(ctx context.Context, compares []Compare) (key string, _ error) {
	keys := make([]string, len(compares))
	for i, c := range compares {
		keys[i] = string(c.pb.GetKey())
	}
	current, err := in.GetEach(ctx, keys, 0 /* revision */, needsNoValue)
	if err != nil {
		return "", err
	}

	for i, c := range compares {
		kv := current[keys[i]]
		isNewest := key == "" || kv.ModRevision > current[key].ModRevision
		if isNewest && !c.holdsFor(kv) {
			key = keys[i]
		}
	}
	return key, nil
}

// holdsFor evaluates a compare of a key's metadata. kv is zero if the key does not exist.
func (c *Compare) holdsFor(kv KeyValue) bool {
	var order int
	switch target := c.pb.Target.(type) {
	case *kvdpb.Compare_Version:
		order = cmp.Compare(kv.Version, target.Version)
	case *kvdpb.Compare_CreateRevision:
		order = cmp.Compare(kv.CreateRevision, target.CreateRevision)
	case *kvdpb.Compare_ModRevision:
		order = cmp.Compare(kv.ModRevision, target.ModRevision)
	case *kvdpb.Compare_Lease:
		order = cmp.Compare(kv.Lease, target.Lease)
	}

	switch c.pb.Relation {
	case kvdpb.Relation_RELATION_NOT_EQUAL:
		return order != 0
	case kvdpb.Relation_RELATION_LESS:
		return order < 0
	case kvdpb.Relation_RELATION_GREATER:
		return order > 0
	}
	return order == 0
}

// findChangeInRanges returns a key that was written or deleted after the revision of its range compare.
func (c *Client) findChangeInRanges(ctx context.Context, compares []Compare) (string, error) {
	retry := c.cluster.NewRetry(ctx)
	var reads []*cluster.ShardRead
	var readCompares []Compare // parallel to reads
	for _, compare := range compares {
		sets, err := c.readSetsOf(ctx, retry, slices.Values([]string{}), []span{compare.span})
		if err != nil {
			return "", err
		}
		since := max(compare.pb.GetUnchanged().Since, 1)
		for _, read := range checkOnlyReads(sets, since, &since) {
			read.Request.LocateChange = true
			reads = append(reads, read)
			readCompares = append(readCompares, compare)
		}
	}

	switch err := c.cluster.ReadShards(ctx, retry.Deadline, reads); {
	case cluster.NeedsUnbatchedRead(err):
		return "", nil
	case err != nil:
		return "", err
	}
	for i, read := range reads {
		key, compare := string(read.Result.FirstChange), readCompares[i]
		if key != "" && compare.span.selects(key) {
			return key, nil
		}
	}
	return "", nil
}

// ConflictOf returns the error of a transaction that gives up after conflicts. It runs FindConflict on each list until one yields a
// key, even if the deadline of ctx has passed.
func (in Internal) ConflictOf(ctx context.Context, lists ...[]Compare) *ConflictError {
	if errors.Is(ctx.Err(), context.Canceled) {
		return &ConflictError{}
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), conflictSearchTimeout)
	defer cancel()

	for _, compares := range lists {
		// The caller has to report the conflict, rather than a failure of the search.
		if key, _ := in.FindConflict(ctx, compares); key != "" {
			return &ConflictError{Key: key}
		}
	}
	return &ConflictError{}
}

// findConflict returns the ErrConflict of an attempt that has conflicted.
func (tx *Tx) findConflict(ctx context.Context) error {
	reads := tx.compares()
	// If no read has changed, other transactions have blocked the commit. They have probably written one of its keys since.
	since := cmp.Or(max(tx.seenRevision, tx.readRevision), tx.client.cluster.Revision())
	writes := make([]Compare, len(tx.writeOrder))
	for i, key := range tx.writeOrder {
		writes[i] = IfModRevision(key, Less, since+1)
	}

	var spans []span
	for _, compare := range slices.Concat(reads, writes) {
		spans = append(spans, compare.span)
	}
	used := newSpanSet(spans)
	if len(used) == 1 && used[0].isKey() {
		return &ConflictError{Key: string(used[0].start)}
	}

	conflict := tx.client.Internal().ConflictOf(ctx, reads, writes)
	if conflict.Key != "" || len(used) == 0 {
		return conflict
	}
	return fmt.Errorf("%w on one of its keys, which start at %q", conflict, abbreviate(string(used[0].start)))
}
