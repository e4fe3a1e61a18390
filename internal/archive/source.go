package archive

import (
	"context"
	"fmt"
	"iter"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive/line"
	"github.com/kvd-io/kvd/internal/follow"
)

// Source is the cluster from which Create reads a base.
type Source interface {
	// Begin returns the current revision. The cluster keeps its history from there on, until Close or Abandon.
	Begin(ctx context.Context) (rev uint64, err error)
	// HistoryIDAndOwners returns the cluster's follow.HistoryID, and the shard of each slot.
	HistoryIDAndOwners(ctx context.Context) (cluster string, owners []uint32, err error)
	// KeepHistoryFrom makes the cluster keep its history from an earlier revision on. The error is client.ErrCompacted if
	// that history is gone.
	KeepHistoryFrom(ctx context.Context, revision uint64) error
	// Keys returns the keys from start on, as of a revision. The error is client.ErrCompacted if the cluster no longer has
	// the revision.
	Keys(ctx context.Context, start string, rev uint64) iter.Seq2[*line.KeyVersion, error]
	// Changes returns all changes after one revision, up to at least another one. Call KeepHistoryFrom first.
	Changes(ctx context.Context, after, upTo uint64) iter.Seq2[client.Update, error]
	// UsersAndRoles returns the current users and roles, for client.RestoreAccess.
	UsersAndRoles(ctx context.Context) ([]byte, error)
	// Hashes returns the number of keys and their hash for each shard at a revision, as a replica computes them. owners has the
	// shard of each slot.
	Hashes(ctx context.Context, rev uint64, owners []uint32) ([]Shard, error)
	// Close allows the cluster to drop the history. The source must not be used afterwards.
	Close() error
	// Abandon is like Close, but the cluster retains the history for a few more minutes, so that a later Create can resume the
	// base.
	Abandon()
}

// NewClusterSource returns a cluster as the source of one base.
func NewClusterSource(c *client.Client) Source { return &clusterSource{client: c} }

type clusterSource struct {
	client *client.Client
	hold   *client.HistoryHold // nil before Begin
	leases follow.Leases
}

// closeTimeout bounds the request that releases a hold. If it fails, the hold expires on its own.
const closeTimeout = 5 * time.Second

// Begin implements Source. It holds the history before it reads the revision, which could otherwise be compacted
// immediately.
func (s *clusterSource) Begin(ctx context.Context) (rev uint64, err error) {
	s.hold, err = s.client.Admin().HoldHistory(ctx)
	if err != nil {
		return 0, err
	}
	// Leases have no history and may expire while the keys are read, so list them now.
	s.leases, err = follow.ListLeases(ctx, s.client)
	if err != nil {
		return 0, err
	}
	return s.client.Internal().CurrentRevision(ctx)
}

// HistoryIDAndOwners implements Source.
func (s *clusterSource) HistoryIDAndOwners(ctx context.Context) (string, []uint32, error) {
	m, err := s.client.Admin().ClusterMap(ctx)
	if err != nil {
		return "", nil, err
	}
	return follow.HistoryID(m), m.Owners[:], nil
}

// KeepHistoryFrom implements Source.
func (s *clusterSource) KeepHistoryFrom(ctx context.Context, revision uint64) error {
	return s.hold.Move(ctx, revision)
}

// Keys implements Source.
func (s *clusterSource) Keys(ctx context.Context, start string, rev uint64) iter.Seq2[*line.KeyVersion, error] {
	return func(yield func(*line.KeyVersion, error) bool) {
		for kv, err := range s.client.Range(ctx, client.From(start), client.IncludeReserved(), client.AtRevision(rev)) {
			if err != nil {
				yield(nil, err)
				return
			}
			if !yield(archivedVersion(kv), nil) {
				return
			}
		}
	}
}

// Changes implements Source.
func (s *clusterSource) Changes(ctx context.Context, after, upTo uint64) iter.Seq2[client.Update, error] {
	var progress client.ProgressRequester
	progress.UpTo(upTo)
	return s.client.Watch(ctx, client.IncludeReserved(), client.FromRevision(after+1), client.WithProgressRequester(&progress))
}

// UsersAndRoles implements Source.
func (s *clusterSource) UsersAndRoles(ctx context.Context) ([]byte, error) {
	return s.client.Admin().BackupAccess(ctx)
}

// Hashes implements Source.
func (s *clusterSource) Hashes(ctx context.Context, rev uint64, owners []uint32) ([]Shard, error) {
	data, err := s.client.Admin().ShardDigests(ctx, rev, owners)
	shards := make([]Shard, len(data))
	for i, d := range data {
		shards[i] = Shard{ID: d.Shard, KeyCount: d.Keys, Hash: fmt.Sprintf("%016x", d.Hash)}
	}
	return shards, err
}

// HistoryLost returns a channel that is closed once the cluster no longer keeps the history. Call it after Begin.
func (s *clusterSource) HistoryLost() <-chan struct{} { return s.hold.Lost() }

// Abandon implements Source.
func (s *clusterSource) Abandon() {
	if s.hold != nil {
		s.hold.Abandon()
	}
}

// Close implements Source.
func (s *clusterSource) Close() error {
	if s.hold == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
	defer cancel()
	return s.hold.Close(ctx)
}
