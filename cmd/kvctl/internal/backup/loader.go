package backup

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/view/internalkeys"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/keyfile"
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

	droppedFlags bool   // a key had flags that were not written: see consul.HasFlags
	notReplaced  uint64 // entries in result.Existing that have Replaces set
}

// skipsLeased reports whether an entry is skipped because it has expired or belongs to a session.
func (l *loader) skipsLeased(e keyfile.Entry) bool {
	return e.IsLock || (e.Leased && !l.flags.withLeased)
}

// checkSize returns an error for an entry whose key, value or TTL the cluster would reject as too large.
func (l *loader) checkSize(e keyfile.Entry) error {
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
	case time.Until(e.Expires) > client.MaxLeaseTTL+maxExpirySkew:
		return &badFileError{fmt.Errorf("%s expires at %s, beyond the longest TTL of ten years: shorten the TTL, or remove it for a permanent key",
			location, e.Expires.UTC().Format(time.RFC3339))}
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
	if e.Flags != 0 && !consul.HasFlags(e.Key) {
		l.droppedFlags = true
	}
	l.batch[e.Key] = e
	l.batchBytes += len(e.Key) + len(e.Value)
	return nil
}

// flush writes the batch, or compares it with the cluster if this is a dry run.
func (l *loader) flush(ctx context.Context) error {
	if len(l.batch) == 0 {
		return nil
	}
	defer func() {
		l.batch = nil
		l.batchBytes = 0
	}()
	if l.flags.dryRun {
		return l.countChanges(ctx)
	}

	writes, writeCtx := errgroup.WithContext(ctx) // after one error, the other writes would most likely fail, too
	var mu sync.Mutex                             // guards l.result
	for _, e := range l.batch {
		writes.Go(func() error {
			err := l.put(writeCtx, e)
			mu.Lock()
			defer mu.Unlock()
			switch {
			case err == nil:
				l.result.Keys++
			case errors.Is(err, client.ErrConditionFailed):
				l.result.Existing++
				if e.Replaces {
					l.notReplaced++
				}
			default:
				return err
			}
			return nil
		})
	}
	return l.awaitWrites(writeCtx, writes)
}

// awaitWrites waits for a batch's writes. If they are slow, it shows which shards have no leader.
func (l *loader) awaitWrites(ctx context.Context, writes *errgroup.Group) error {
	done := make(chan error, 1)
	go func() { done <- writes.Wait() }()

	progress := cli.NewProgress(l.app.Stderr)
	defer progress.Clear()
	for {
		select {
		case err := <-done:
			return err
		case <-time.After(cli.ReprintInterval):
		}

		statusCtx, cancel := context.WithTimeout(ctx, cli.DefaultTimeout)
		st, _ := l.client.Admin().Status(statusCtx)
		cancel()
		var leaderless []string
		for _, s := range st.Shards {
			if s.Leader == "" {
				leaderless = append(leaderless, fmt.Sprint(s.ID))
			}
		}
		if len(leaderless) > 0 {
			cli.NewProgressBar(l.app.Stderr, "").Clear() // the message replaces the bar of the import
			progress.ShowMessage("waiting for shard " + strings.Join(leaderless, ", ") + " to elect a leader: see 'kvctl check health'")
		}
	}
}

// put writes a key. It returns ErrConditionFailed if it keeps an existing key. Some keys of the gateways need more than a
// plain put:
//
//   - The sequence counter of a znode is only ever raised, so that no sequence number is issued twice.
//   - Consul keys with flags are written through package consul, as is Consul metadata without createOnly. Other keys cannot
//     have flags.
//   - Any other write of a Consul key or lock is skipped if it would detach the key from a live session.
func (l *loader) put(ctx context.Context, entry keyfile.Entry) error {
	flagged := entry.HasFlags && consul.HasFlags(entry.Key)
	switch {
	case internalkeys.IsCounter(entry.Key):
		raised, err := internalkeys.RaiseCounter(ctx, l.client, entry.Key, entry.Value)
		if err == nil && !raised && l.flags.createOnly {
			err = client.ErrConditionFailed
		}
		return err

	case consul.IsMetadata(entry.Key) && !l.flags.createOnly:
		return consul.RestoreMetadata(ctx, l.client, entry.Key, entry.Value)

	case flagged && !l.flags.createOnly:
		return consul.SetWithFlags(ctx, l.client, entry.Key, entry.Value, entry.Flags)

	case flagged:
		res, err := l.client.Txn(ctx, client.Txn{
			If:   []client.Compare{client.IfMissing(entry.Key)},
			Then: consul.PutOps(entry.Key, entry.Value, entry.Flags),
		})
		if err == nil && !res.Succeeded {
			err = client.ErrConditionFailed
		}
		return err

	case isConsulKV(entry.Key) && entry.Expires.IsZero() && !l.flags.createOnly:
		res, err := l.client.Txn(ctx, client.Txn{
			If:   []client.Compare{client.IfLease(entry.Key, client.Equal, 0)},
			Then: []client.Op{client.OpPut(entry.Key, entry.Value, client.AllowReserved())},
		})
		if err == nil && !res.Succeeded {
			err = client.ErrConditionFailed
		}
		return err
	}

	opts := []client.PutOption{client.AllowReserved()} // the import has checked which keys it may write
	if !entry.Expires.IsZero() {
		ttl := min(max(time.Until(entry.Expires), client.MinLeaseTTL), client.MaxLeaseTTL)
		opts = append(opts, client.WithTTL(ttl))
	}
	if l.flags.createOnly {
		opts = append(opts, client.CreateOnly())
	}
	_, err := l.client.Put(ctx, entry.Key, entry.Value, opts...)
	return err
}

// countChanges counts how the batch would change the cluster.
func (l *loader) countChanges(ctx context.Context) error {
	keys := make([]string, 0, len(l.batch))
	for key := range l.batch {
		keys = append(keys, key)
	}
	current, err := l.client.GetMany(ctx, keys)
	if err != nil {
		return err
	}

	for key, e := range l.batch {
		old, exists := current.KVs[key]
		keptForSession := old.Lease != 0 && isConsulKV(key) && !e.HasFlags
		sameTTL := e.Expires.IsZero() || expiresAt(&old, e.Expires)
		switch {
		case !exists:
			l.result.Added++
		case l.flags.createOnly, keptForSession:
			l.result.Existing++
		case bytes.Equal(old.Value, e.Value) && sameTTL:
			l.result.Same++
		default:
			l.result.Changed++
		}
	}
	return nil
}
