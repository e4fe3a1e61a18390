package etcd

import (
	"context"
	"errors"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/server/gateway"
)

// The previous versions that are read for one update are bounded by the node's memory for responses, and by maxPrevVersionBytes,
// which keeps a message below gRPC's 2 GiB. The remaining events are sent without PrevKv, as etcd does after a compaction.
const maxPrevVersionBytes = 1 << 30

// maxPrevVersionsPerRead bounds the previous versions that are read at a time.
const maxPrevVersionsPerRead = 64

// replacedVersion identifies a version of a key by the revision that replaced it.
type replacedVersion struct {
	key               string
	replacingRevision uint64
}

func prevVersionOf(e *client.Event) replacedVersion {
	return replacedVersion{e.KV.Key, e.KV.ModRevision}
}

// readMissingPrev reads the previous versions that kvd omits from events when a single revision replaces too much data. It
// calls charge with the size of each.
func (w *watch) readMissingPrev(
	ctx context.Context, events []*client.Event, charge func(bytes int) error,
) (map[replacedVersion]client.KeyValue, error) {
	var found map[replacedVersion]client.KeyValue
	budget := min(w.stream.memory.Responses.Max(), maxPrevVersionBytes)
	for len(events) > 0 && budget > 0 {
		keys, revision, n := w.nextKeysWithoutPrev(events)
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
		}
	}
	return found, nil
}

// nextKeysWithoutPrev returns the next batch of keys whose events lack their previous version, and the number of events that
// it has consumed. All of the keys changed at the returned revision, so one read just before it finds their previous versions.
func (w *watch) nextKeysWithoutPrev(events []*client.Event) (keys []string, revision uint64, n int) {
	for ; n < len(events) && len(keys) < maxPrevVersionsPerRead; n++ {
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
