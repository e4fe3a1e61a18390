package backup

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/keyfile"
	"github.com/kvd-io/kvd/internal/jsonapi/internalkeys"
	"github.com/kvd-io/kvd/internal/mirror"
	"github.com/kvd-io/kvd/proto/limits"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/server/gateway/consul"
)

const (
	// A batch has at most this many keys and bytes.
	maxBatchKeys  = 2048
	maxBatchBytes = 8 << 20
)

// loader writes entries in batches, concurrently within each batch. A batch never contains a key twice, so the last value
// in the file wins.
type loader struct {
	app    *cli.App
	client *client.Client
	flags  *importFlags
	result *importResult

	batch      map[string]keyfile.Entry
	batchBytes int

	diff        *importDiff // nil unless an import only adds
	checksOnly  bool        // this is the first pass of such an import
	notReplaced uint64      // entries in result.Existing that have Replaces set

	// These are set only in the first pass of an import with --queues.
	jobs   *jobLoader
	sample []string // the first maxBatchKeys keys that belong to no queue
}

// skipsLeased reports whether an entry is skipped because it has expired or belongs to a session.
func (l *loader) skipsLeased(e keyfile.Entry) bool {
	return e.IsLock || (e.Leased && !l.flags.withLeased)
}

// checkEntry returns an error for an entry whose key, value or TTL is too large, or whose flags cannot be stored.
func (l *loader) checkEntry(e keyfile.Entry) error {
	if l.skipsLeased(e) {
		return nil
	}

	location := fmt.Sprintf("%.60q", e.Key)
	if e.Line > 0 {
		location = fmt.Sprintf("line %d: %s", e.Line, location)
	}
	maxValueSize := client.MaxValueSize
	if slot.InEtcdKeyspace([]byte(e.Key)) {
		maxValueSize = limits.MaxSpaceValueBytes
	}

	switch {
	case len(e.Key) > client.MaxKeySize:
		return &badFileError{fmt.Errorf("%s: %w: %d bytes exceeds the limit of %d",
			location, client.ErrKeyTooLarge, len(e.Key), client.MaxKeySize)}
	case len(e.Value) > maxValueSize:
		return &badFileError{fmt.Errorf("%s: %w: %d bytes exceeds the limit of %d",
			location, client.ErrValueTooLarge, len(e.Value), maxValueSize)}
	case time.Until(e.Expires) > client.MaxLeaseTTL+mirror.MaxExpirySkew:
		return &badFileError{fmt.Errorf("%s expires at %s, beyond the longest TTL of ten years: shorten the TTL, or remove it for a permanent key",
			location, e.Expires.UTC().Format(time.RFC3339))}
	case e.Flags != 0 && !consul.HasFlags(e.Key):
		return &badFileError{fmt.Errorf("%s has Consul flags, which only keys of the Consul API can have: pass --into '{consul/DATACENTER}k', "+
			"or set the flags to 0", location)}
	}
	return nil
}

// add adds a key to the batch, and writes the batch first if it is full or already has the key.
func (l *loader) add(ctx context.Context, e keyfile.Entry) error {
	if l.skipsLeased(e) {
		l.result.SkippedLeased++
		return nil
	}

	_, duplicate := l.batch[e.Key]
	full := len(l.batch) >= maxBatchKeys || l.batchBytes >= maxBatchBytes
	if duplicate || full {
		if err := l.flush(ctx); err != nil {
			return err
		}
	}

	if l.batch == nil {
		l.batch = make(map[string]keyfile.Entry)
	}
	l.batch[e.Key] = e
	l.batchBytes += len(e.Key) + len(e.Value)
	return nil
}

// flush writes the batch, or only compares it with the cluster.
func (l *loader) flush(ctx context.Context) error {
	entries := slices.Collect(maps.Values(l.batch))
	l.batch = nil
	l.batchBytes = 0

	switch {
	case len(entries) == 0:
		return nil
	case l.flags.dryRun:
		return l.countChanges(ctx, entries)
	case l.checksOnly:
		return l.checkBatch(ctx, entries)
	case l.diff != nil:
		return l.addBatch(ctx, entries)
	}

	var ifRevision *uint64
	if l.flags.createOnly {
		ifRevision = new(uint64)
	}
	kept, err := l.writeAll(ctx, writesOf(entries, ifRevision))
	for _, e := range kept {
		l.result.Existing++
		if e.Replaces {
			l.notReplaced++
		}
	}
	return err
}

// keyWrite is an entry with the condition of its write.
type keyWrite struct {
	keyfile.Entry
	ifRevision *uint64 // nil for no condition, and 0 if the key must be missing
}

func writesOf(entries []keyfile.Entry, ifRevision *uint64) []keyWrite {
	writes := make([]keyWrite, len(entries))
	for i, e := range entries {
		writes[i] = keyWrite{Entry: e, ifRevision: ifRevision}
	}
	return writes
}

// writeAll executes writes concurrently, and returns the entries for which it has kept an existing key.
func (l *loader) writeAll(ctx context.Context, writes []keyWrite) (kept []keyfile.Entry, _ error) {
	group, writeCtx := errgroup.WithContext(ctx) // after one error, the other writes would most likely fail, too
	var mu sync.Mutex                            // guards kept, l.result and l.diff
	for _, w := range writes {
		group.Go(func() error {
			revision, err := l.put(writeCtx, w)
			mu.Lock()
			defer mu.Unlock()
			switch {
			case errors.Is(err, client.ErrConditionFailed):
				kept = append(kept, w.Entry)
				return nil
			case err != nil:
				return err
			}

			l.result.Keys++
			if l.diff != nil {
				l.diff.accept(w.Key, revision)
			}
			return nil
		})
	}
	err := awaitWrites(writeCtx, l.app, l.client, group)
	return kept, err
}

// awaitWrites waits for a batch's writes. If they are slow, it shows which shards have no leader.
func awaitWrites(ctx context.Context, a *cli.App, c *client.Client, writes *errgroup.Group) error {
	done := make(chan error, 1)
	go func() { done <- writes.Wait() }()

	progress := cli.NewProgress(a.Stderr)
	defer progress.Clear()
	for {
		select {
		case err := <-done:
			return err
		case <-time.After(cli.ReprintInterval):
		}

		statusCtx, cancel := context.WithTimeout(ctx, cli.DefaultTimeout)
		st, _ := c.Admin().Status(statusCtx)
		cancel()
		var leaderless []string
		for _, s := range st.Shards {
			if s.Leader == "" {
				leaderless = append(leaderless, fmt.Sprint(s.ID))
			}
		}
		if len(leaderless) > 0 {
			cli.NewProgressBar(a.Stderr, "").Clear() // the message replaces the bar of the import
			progress.ShowMessage("waiting for shard " + strings.Join(leaderless, ", ") + " to elect a leader: see 'kvctl check health'")
		}
	}
}

// put writes a key, and returns the revision if that is known. It returns ErrConditionFailed if it keeps an existing key. Some
// keys of the gateways need more than a plain put:
//
//   - The sequence counter of a znode is only ever raised, so that no sequence number is issued twice.
//   - Existing Consul keys with flags and Consul metadata are written through package consul. Other keys cannot have flags.
//   - Any other write of a Consul key or lock is skipped if it would detach the key from a live session.
func (l *loader) put(ctx context.Context, w keyWrite) (revision uint64, err error) {
	onlyCreates := w.ifRevision != nil && *w.ifRevision == 0
	switch {
	case internalkeys.IsCounter(w.Key):
		raised, err := internalkeys.RaiseCounter(ctx, l.client, w.Key, w.Value)
		if err == nil && !raised && onlyCreates {
			err = client.ErrConditionFailed
		}
		return 0, err

	case consul.IsMetadata(w.Key) && !onlyCreates:
		return 0, consul.RestoreMetadata(ctx, l.client, w.Key, w.Value)

	case isFlagged(w.Entry) && !onlyCreates:
		return 0, consul.SetWithFlags(ctx, l.client, w.Key, w.Value, w.Flags)

	case isFlagged(w.Entry):
		return l.writeIf(ctx, []client.Compare{client.IfMissing(w.Key)}, consul.PutOps(w.Key, w.Value, w.Flags)...)

	case isConsulKV(w.Key) && w.Expires.IsZero() && !onlyCreates:
		conditions := []client.Compare{client.IfLease(w.Key, client.Equal, 0)}
		if w.ifRevision != nil {
			conditions = append(conditions, client.IfModRevision(w.Key, client.Equal, *w.ifRevision))
		}
		return l.writeIf(ctx, conditions, client.OpPut(w.Key, w.Value, client.AllowReserved()))
	}

	opts := []client.PutOption{client.AllowReserved()} // the import has checked which keys it may write
	if !w.Expires.IsZero() {
		opts = append(opts, withTTLUntil(w.Expires))
	}
	if onlyCreates {
		opts = append(opts, client.CreateOnly())
	} else if w.ifRevision != nil {
		opts = append(opts, client.IfRevision(*w.ifRevision))
	}
	res, err := l.client.Put(ctx, w.Key, w.Value, opts...)
	return res.Revision, err
}

func withTTLUntil(expires time.Time) client.PutOption {
	return client.WithTTL(min(max(time.Until(expires), client.MinLeaseTTL), client.MaxLeaseTTL))
}

// writeIf executes a transaction, and returns ErrConditionFailed unless its conditions hold.
func (l *loader) writeIf(ctx context.Context, conditions []client.Compare, ops ...client.Op) (revision uint64, err error) {
	res, err := l.client.Txn(ctx, client.Txn{If: conditions, Then: ops})
	if err == nil && !res.Succeeded {
		err = client.ErrConditionFailed
	}
	return res.Revision, err
}
