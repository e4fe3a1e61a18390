package concurrency

import (
	"context"
	"errors"
	"fmt"
	"math"
	"strconv"
	"strings"

	"github.com/kvd-io/kvd/client"
)

// A participant of a double barrier waits without an event for each other one. Below the barrier's prefix, the keys are in
// this order:
//
//	\x00SIZE/RANDOM-OWNER  quiet keys: participants, in a group for each size of the barrier that they were given
//	\x01}/                 the signal, which no client counts as a participant (see nestedMark)
//	anything else          the keys of nested barriers
//
// The participant that completes its group writes the signal in the same transaction. Enter watches only the signal.
// Any other write to it means that the group is not the whole barrier, and Enter falls back to counting events.
//
// A participant that dies cannot write a signal, so Leave instead waits for the deletion of the first quiet key, and repeats
// that until no key is left. The keys are in random order, so that takes at most about ln(n) waits.
const (
	quietMark  = "\x00"
	signalName = "\x01" + nestedMark
)

func (b DoubleBarrier) quietPrefix() string { return b.prefix + quietMark }
func (b DoubleBarrier) groupPrefix() string { return b.quietPrefix() + strconv.Itoa(b.size) + "/" }
func (b DoubleBarrier) signalKey() string   { return b.prefix + signalName }

// fullSignal is the value of the signal when the participant's group is complete.
func (b DoubleBarrier) fullSignal() string { return strconv.Itoa(b.size) }

// enterAndWait writes the participant's key, and waits until the barrier is full. On error it returns how far it has got.
func (b DoubleBarrier) enterAndWait(ctx context.Context, enterID []byte, lease uint64) (participantCount, error) {
	ctx, stop := b.session.withSession(ctx)
	defer stop()

	enter := []client.Op{
		client.OpPut(b.key, enterID, client.WithLease(lease), client.AllowReserved()),
		client.OpCount(client.Prefix(b.groupPrefix())),
		client.OpCount(client.Prefix(b.quietPrefix())),
	}
	othersHaveEntered := client.IfNoneNewer(math.MaxUint64, client.Prefix(b.groupPrefix())).Exactly(uint64(b.size - 1))
	res, err := b.session.client.Txn(ctx, client.Txn{
		If:   []client.Compare{client.IfMissing(b.key), othersHaveEntered},
		Then: []client.Op{enter[0], client.OpPut(b.signalKey(), []byte(b.fullSignal()), client.WithLease(lease), client.AllowReserved())},
		Else: enter,
	})
	if err != nil {
		return participantCount{}, fmt.Errorf("barrier: %w", err)
	}
	count := participantCount{revision: res.Revision, startRevision: res.Revision}
	if res.Succeeded {
		return count, nil
	}

	group, quiet := res.Results[1], res.Results[2]
	if quiet.Count > group.Count {
		// Make the other groups count events, because they do not see this one. Enter must not return the error of this write,
		// which undoEnter would attribute to the participant's key.
		_, _ = b.session.client.Put(client.Unfenced(ctx), b.signalKey(), nil /* value */, client.WithLease(lease), client.AllowReserved())
	}
	if group.Count >= uint64(b.size) {
		return count, nil
	}

	onlyGroup := errors.Join(group.Err, quiet.Err) == nil && quiet.Count == group.Count
	if onlyGroup {
		if full, err := b.awaitSignal(ctx, &count); err != nil || full {
			return count, err
		}
	}
	err = b.countUntil(ctx, &count, b.isFull)
	return count, err
}

// awaitSignal waits for a write to the signal, and advances the revision of count up to that write. It
// reports whether the write says that the barrier is full.
func (b DoubleBarrier) awaitSignal(ctx context.Context, count *participantCount) (full bool, err error) {
	updates := b.session.client.Watch(ctx, client.Key(b.signalKey()), client.PutsOnly(),
		client.FromRevision(count.revision+1), client.Progress(countProgressInterval))
	for update, err := range updates {
		if err != nil {
			return false, fmt.Errorf("barrier: %w", errors.Join(context.Cause(ctx), err))
		}
		if len(update.Events) > 0 {
			kv := update.Events[0].KV
			count.revision = kv.ModRevision
			return string(kv.Value) == b.fullSignal(), nil
		}
		count.revision = max(count.revision, update.Revision)
	}
	return false, context.Cause(ctx)
}

// leaveAndWait deletes a participant's key, and waits until the barrier has been empty.
func (b DoubleBarrier) leaveAndWait(ctx context.Context, key string) error {
	ctx, stop := b.session.withSession(ctx)
	defer stop()

	readFirst := client.OpRange(client.Prefix(b.prefix), client.KeysOnly(), client.Limit(1))
	res, err := b.session.client.Txn(ctx, client.Txn{Then: []client.Op{client.OpDelete(key), client.OpDelete(b.signalKey()), readFirst}})

	// Between the write and this revision, the barrier has never been empty.
	revision := res.Revision
	for err == nil {
		first := res.Results[len(res.Results)-1]
		if len(first.KVs) == 0 && first.Err == nil && !first.More {
			return nil
		}

		// A newer key may belong to the next use of the barrier.
		canFollow := len(first.KVs) > 0 && strings.HasPrefix(first.KVs[0].Key, b.quietPrefix()) && first.KVs[0].CreateRevision <= revision
		if !canFollow {
			return b.countUntil(ctx, &participantCount{revision: revision}, func(entered int) bool { return entered == 0 })
		}

		revision, err = b.awaitDeletion(ctx, first.KVs[0].Key, res.Revision)
		if err == nil {
			res, err = b.session.client.Txn(ctx, client.Txn{Then: []client.Op{readFirst}})
		}
	}
	return fmt.Errorf("barrier: %w", errors.Join(context.Cause(ctx), err))
}

// awaitDeletion returns the revision at which a key is next deleted after the given one.
func (b DoubleBarrier) awaitDeletion(ctx context.Context, key string, after uint64) (revision uint64, err error) {
	updates := b.session.client.Watch(ctx, client.Key(key), client.DeletesOnly(), client.FromRevision(after+1),
		client.Progress(countProgressInterval))
	for update, err := range updates {
		if err != nil {
			return 0, err
		}
		if len(update.Events) > 0 {
			return update.Events[0].KV.ModRevision, nil
		}
	}
	return 0, context.Cause(ctx)
}
