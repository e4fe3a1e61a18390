package consul

import (
	"cmp"
	"context"
	"errors"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/server/gateway"
)

const (
	// keyCopies is the number of copies of a key in memory: as read, and decoded or encoded.
	keyCopies = 2
	// blockingQueryBytes is the cost of a waiting query, in addition to its connection.
	blockingQueryBytes = 16 << 10
)

// snapshot holds the keys of a span at a revision. It is immutable, because requests share it.
type snapshot struct {
	kvs        []client.KeyValue
	bytes      int            // memory charged for kvs
	rest       *span          // remainder of a paged span; nil if this is the last page
	revision   uint64         // 0 if nothing was read
	readNumber uint64         // sequence number of the watcherGroup's read; 0 for a direct read
	responses  *responseCache // nil unless the snapshot is shared
}

// readKeys reads a span for the request. A write reads only single entries, briefly, and is not charged for them.
func (c *call) readKeys(keys span) (snapshot, error) {
	if c.responseWriter == nil || !c.responseWriter.IsRead() {
		return readKeys(c.ctx, c.client, keys, func(int) error { return nil })
	}
	return readKeys(c.ctx, c.client, keys, c.responseWriter.Response.Add)
}

// readKeys reads a span, and calls charge with the memory for each key.
func readKeys(ctx context.Context, kvc *client.Client, keys span, charge func(bytes int) error) (snapshot, error) {
	var out snapshot
	for _, part := range keys.split() {
		var info client.RangeInfo
		opts := []client.RangeOption{
			client.From(part.from),
			client.To(part.to),
			client.AtRevision(keys.revision),
			client.Info(&info),
		}
		if keys.keysOnly {
			opts = append(opts, client.KeysOnly())
		}
		if keys.directoriesAfter > 0 {
			opts = append(opts, kvc.Internal().OnePerDirectory(keys.directoriesAfter))
		}

		for kv, err := range kvc.Range(ctx, opts...) {
			if err != nil {
				return snapshot{}, err
			}
			// A page must not end between a value and its suffixed keys.
			pageFull := keys.paged && out.bytes >= keyCopies*gateway.PageBytes
			isSuffixed := strings.Contains(kv.Key, "\x00")
			// The lock delay of a deleted key does not show whether its directory has any keys, so the rest is read in full.
			hidesKeys := isSuffixed && keys.directoriesAfter > 0 && strings.Contains(kv.Key[keys.directoriesAfter:], "/")
			if hidesKeys {
				keys.directoriesAfter = 0
			}
			if hidesKeys || (pageFull && !isSuffixed) {
				out.rest = new(keys)
				out.rest.from = strings.Clone(kv.Key)
				break
			}

			bytes := keyCopies * gateway.SizeOf(&kv)
			if err := charge(bytes); err != nil {
				return snapshot{}, err
			}
			out.bytes += bytes
			out.kvs = append(out.kvs, kv)
		}

		if out.rest != nil {
			out.rest.revision = info.Revision
		}
		// Read both parts at one revision. Otherwise a service could appear without the failing checks of its catalog node.
		keys.revision = info.Revision
		out.revision = info.Revision
	}
	return out, nil
}

// blockingRead reads the keys of a span, and sets the index of the response. With ?index= it first waits until a key in
// the span has changed, or until the call's wait is over.
func (c *call) blockingRead(keys span) (snapshot, error) {
	var snap snapshot
	var err error
	changed := true
	if c.hasUnknownIndex() {
		clusterRev, err := clusterRevision(c.ctx, c.client, keys)
		if err != nil {
			return snapshot{}, err
		}
		c.replaceUnknownIndex(clusterRev, clusterRev)
	}

	if c.waitIndex > 0 {
		snap, changed, err = c.waitForChange(keys, c.waitIndex-c.maxIndexRounding)
		if errors.Is(err, errHistoryUnavailable) {
			changed = true
			err = nil
		}
	}
	if err == nil && snap.revision == 0 {
		snap, err = c.readKeys(keys)
	}
	if err != nil {
		return snapshot{}, err
	}

	// Keep the old index, so that the next query sees every change since then.
	if !changed {
		snap.revision = c.waitIndex
	}
	c.setIndex(snap.revision)
	return snap, nil
}

// errHistoryUnavailable means that kvd cannot tell whether keys have changed since a revision, because the revision was
// compacted or comes from another cluster.
var errHistoryUnavailable = errors.New("there is no history since this revision")

// waitOutcome records how a blocking query's wait ended.
type waitOutcome uint8

const (
	notWaited waitOutcome = iota
	waitTimedOut
	waitSawChange
)

// waitForChange waits until a key in a span changes after the revision since, or until the wait times out. snap holds the
// keys after the change. If its revision is 0, the caller must read them itself.
func (c *call) waitForChange(keys span, since uint64) (snap snapshot, changed bool, err error) {
	if c.replaysWait {
		c.replaysWait = false
		return snapshot{}, c.lastWait == waitSawChange, c.recheckLogin()
	}

	reservation := c.memory.Watches.For(c.responseWriter.Host)
	if err := reservation.Resize(c.ctx, blockingQueryBytes); err != nil {
		return snapshot{}, false, err
	}
	defer reservation.Release()

	// Hold neither a concurrency slot nor response memory while blocked.
	c.responseWriter.Release()
	changed, snap, err = c.waitInGroup(keys, since)
	c.lastWait = waitTimedOut
	if changed || errors.Is(err, errHistoryUnavailable) {
		c.lastWait = waitSawChange
	}
	// Callers go on to read the keys after errHistoryUnavailable.
	if err != nil && !errors.Is(err, errHistoryUnavailable) {
		return snapshot{}, false, err
	}

	if err := c.responseWriter.AcquireSlot(c.ctx); err != nil {
		return snapshot{}, false, err
	}
	return snap, changed, cmp.Or(c.recheckLogin(), err)
}

func (c *call) waitInGroup(keys span, since uint64) (changed bool, snap snapshot, err error) {
	group, leave := c.watcherGroups.join(c, keys, since)
	defer leave()
	timeout := time.NewTimer(c.waitTimeout)
	defer timeout.Stop()

	// Only a read that starts after this point is guaranteed not to be stale.
	readsAtJoin := group.readsStarted()
	for {
		lastChange, snap, next, err := group.state()
		switch {
		case errors.Is(err, client.ErrCompacted), errors.Is(err, client.ErrRevisionAhead), errors.Is(err, client.ErrSlowWatch):
			return false, snapshot{}, errHistoryUnavailable
		case err != nil:
			return false, snapshot{}, err
		case lastChange > since && snap.readNumber > readsAtJoin:
			return true, snap, nil
		case lastChange > since: // the snapshot may be older than this call
			group.requestRead()
		}

		select {
		case <-next:
		case <-timeout.C:
			return false, snapshot{}, nil
		case <-c.stopCtx.Done():
			return false, snapshot{}, nil
		case <-c.ctx.Done():
			return false, snapshot{}, c.ctx.Err()
		}
	}
}
