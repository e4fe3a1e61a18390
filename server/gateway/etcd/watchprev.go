package etcd

import (
	"context"
	"errors"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/server/gateway"
)

// See prevVersionBudget.
const (
	minPrevVersionBytes = 66 << 20 // the 64 MiB that 1.2.0 sends on any node, and the structs of 10,000 keys
	maxPrevVersionBytes = 1 << 30  // keeps a message below gRPC's 2 GiB
)

// These bound the previous versions that are read at a time. They are charged only afterwards, so the number follows their size.
const (
	minPrevVersionsPerRead = 2
	maxPrevVersionsPerRead = 64
)

// replacedVersion identifies a version of a key by the revision that replaced it.
type replacedVersion struct {
	key               string
	replacingRevision uint64
}

func prevVersionOf(e *client.Event) replacedVersion {
	return replacedVersion{e.KV.Key, e.KV.ModRevision}
}

// prevVersionBudget bounds the previous versions that are read for one update. The remaining events are sent without PrevKv, as
// etcd does after a compaction.
func (w *watch) prevVersionBudget(events []*client.Event) int {
	budget := min(w.stream.memory.Responses.Max(), maxPrevVersionBytes)
	if hasLargeDelete(events) {
		return budget // its checkpoint may need all other memory of a small node
	}
	return max(budget, minPrevVersionBytes)
}

// hasLargeDelete reports whether one revision has more events than an ordinary transaction can cause.
func hasLargeDelete(events []*client.Event) bool {
	const maxOrdinary = client.MaxTxnKeys + maxTxnOps
	for i := maxOrdinary; i < len(events); i++ {
		if events[i].KV.ModRevision == events[i-maxOrdinary].KV.ModRevision {
			return true
		}
	}
	return false
}

// readMissingPrev reads the previous versions that kvd omits from events when a single revision replaces too much data. It
// calls charge with the size of each.
func (w *watch) readMissingPrev(
	ctx context.Context, events []*client.Event, charge func(bytes int) error,
) (map[replacedVersion]client.KeyValue, error) {
	var found map[replacedVersion]client.KeyValue
	budget := w.prevVersionBudget(events)
	perRead, largest := minPrevVersionsPerRead, 1
	for len(events) > 0 && budget > 0 {
		keys, revision, n := w.nextKeysWithoutPrev(events, perRead)
		events = events[n:]
		if len(keys) == 0 {
			continue
		}

		res, err := w.stream.client.GetMany(ctx, keys, client.AtRevision(revision-1))
		if errors.Is(err, client.ErrCompacted) {
			continue
		}
		if err != nil {
			return nil, err
		}

		if found == nil {
			found = make(map[replacedVersion]client.KeyValue)
		}
		for key, kv := range res.KVs {
			if err := charge(gateway.SizeOf(&kv)); err != nil {
				return nil, err
			}
			found[replacedVersion{key, revision}] = kv
			budget -= gateway.SizeOf(&kv)
			largest = max(largest, gateway.SizeOf(&kv))
		}
		perRead = max(minPrevVersionsPerRead, min(2*perRead, gateway.PageBytes/largest, maxPrevVersionsPerRead))
	}
	return found, nil
}

// nextKeysWithoutPrev returns the next batch of keys whose events lack their previous version, and the number of events that
// it has consumed. All of the keys changed at the returned revision, so one read just before it finds their previous versions.
func (w *watch) nextKeysWithoutPrev(events []*client.Event, limit int) (keys []string, revision uint64, n int) {
	for ; n < len(events) && len(keys) < limit; n++ {
		e := events[n]
		isCreate := !e.Deleted && e.KV.Version <= 1
		lacksPrev := e.Prev == nil && !isCreate
		if !lacksPrev || e.KV.ModRevision < w.startRevision {
			continue
		}
		if len(keys) > 0 && e.KV.ModRevision != revision {
			break
		}
		keys = append(keys, e.KV.Key)
		revision = e.KV.ModRevision
	}
	return keys, revision, n
}
