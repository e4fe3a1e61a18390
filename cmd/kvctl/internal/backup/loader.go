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
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/server/gateway/consul"
)

const (
	// A batch has at most this many keys and bytes.
	maxBatchKeys  = 2048
	maxBatchBytes = 8 << 20
)

// loader writes the keys of a file in batches, all keys of a batch concurrently. No batch contains a key twice, so the last
// value in the file wins.
type loader struct {
	app    *cli.App
	client *client.Client
	flags  *importFlags
	result *importResult

	batch      map[string]keyfile.Entry
	batchBytes int

	droppedFlags bool // a key had flags that were not written: see consul.HasFlags
}

// skipsLeased reports whether a key is not imported, because it has a lease.
func (l *loader) skipsLeased(e keyfile.Entry) bool { return e.Leased && !l.flags.withLeased }

// checkSize returns an error for an entry that the cluster would reject as too large.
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
		maxValueSize = client.MaxSpaceValueSize
	}

	switch {
	case len(e.Key) > client.MaxKeySize:
		return &badFileError{fmt.Errorf("%s: %w: %d bytes exceeds the limit of %d", location, client.ErrKeyTooLarge, len(e.Key), client.MaxKeySize)}
	case len(e.Value) > maxValueSize:
		return &badFileError{fmt.Errorf("%s: %w: %d bytes exceeds the limit of %d", location, client.ErrValueTooLarge, len(e.Value), maxValueSize)}
	}
	return nil
}

// add adds a key to the batch, and writes the batch first if it is full or already has the key.
func (l *loader) add(ctx context.Context, e keyfile.Entry) error {
	if l.skipsLeased(e) {
		l.result.SkippedLeased++
		return nil
	}
	if _, duplicate := l.batch[e.Key]; duplicate || len(l.batch) >= maxBatchKeys || l.batchBytes >= maxBatchBytes {
		if err := l.flush(ctx); err != nil {
			return err
		}
	}

	if l.batch == nil {
		l.batch = make(map[string]keyfile.Entry)
	}
	l.droppedFlags = l.droppedFlags || (e.Flags != 0 && !consul.HasFlags(e.Key))
	l.batch[e.Key] = e
	l.batchBytes += len(e.Key) + len(e.Value)
	return nil
}

// flush writes the batch, or compares it with the cluster if this is a dry run.
func (l *loader) flush(ctx context.Context) error {
	if len(l.batch) == 0 {
		return nil
	}
	defer func() { l.batch, l.batchBytes = nil, 0 }()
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
			case l.flags.createOnly && errors.Is(err, client.ErrConditionFailed):
				l.result.Existing++
			default:
				return err
			}
			return nil
		})
	}
	return l.awaitWrites(writeCtx, writes)
}

// awaitWrites waits until all writes of a batch have ended. If that takes long, it shows which shards have no leader.
func (l *loader) awaitWrites(ctx context.Context, writes *errgroup.Group) error {
	done := make(chan error, 1)
	go func() { done <- writes.Wait() }()

	p := cli.NewProgress(l.app.Stderr)
	defer p.Clear()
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
			p.ShowMessage("waiting for shard " + strings.Join(leaderless, ", ") + " to elect a leader: see 'kvctl check health'")
		}
	}
}

// put writes a key. Only keys of the Consul gateway can have flags.
func (l *loader) put(ctx context.Context, e keyfile.Entry) error {
	switch flagged := e.HasFlags && consul.HasFlags(e.Key); {
	case internalkeys.IsCounter(e.Key):
		raised, err := internalkeys.RaiseCounter(ctx, l.client, e.Key, e.Value)
		if err == nil && !raised && l.flags.createOnly {
			err = client.ErrConditionFailed
		}
		return err

	case consul.IsMetadata(e.Key) && !l.flags.createOnly:
		return consul.RestoreMetadata(ctx, l.client, e.Key, e.Value)

	case flagged && !l.flags.createOnly:
		return consul.SetWithFlags(ctx, l.client, e.Key, e.Value, e.Flags)

	case flagged:
		res, err := l.client.Txn(ctx, client.Txn{If: []client.Compare{client.IfMissing(e.Key)}, Then: consul.PutOps(e.Key, e.Value, e.Flags)})
		if err == nil && !res.Succeeded {
			err = client.ErrConditionFailed
		}
		return err
	}

	var opts []client.PutOption
	if e.TTL > 0 {
		opts = append(opts, client.WithTTL(min(max(e.TTL, client.MinLeaseTTL), client.MaxLeaseTTL)))
	}
	if l.flags.createOnly {
		opts = append(opts, client.CreateOnly())
	}
	_, err := l.client.Put(ctx, e.Key, e.Value, opts...)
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
		switch old, exists := current.KVs[key]; {
		case !exists:
			l.result.Added++
		case l.flags.createOnly:
			l.result.Existing++
		case bytes.Equal(old.Value, e.Value):
			l.result.Same++
		default:
			l.result.Changed++
		}
	}
	return nil
}
