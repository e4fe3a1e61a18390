package client

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// This file has the cluster operations from which package archive builds backups and restores.
//
// A backup reads all keys at one revision, which may take longer than the cluster retains history. A HistoryHold prevents
// compaction meanwhile. Like a lease, it has a TTL on each shard, and a goroutine renews it. Afterwards, ShardDigests lets
// the backup compare what it has read with the replicas.
//
// A restore has three steps:
//
//  1. BeginRestore closes every shard to clients. An open shard with data rejects this, so a cluster in use is never
//     overwritten.
//  2. Import writes the keys with their original revisions.
//  3. FinishRestore reopens the shards.

const (
	// defaultHoldTTL is the default for HoldFor. The hold is renewed renewalsPerHold times within that time.
	defaultHoldTTL  = 5 * time.Minute
	renewalsPerHold = 5
	// holdReleaseTimeout bounds the attempt to release a partially created hold.
	holdReleaseTimeout = 10 * time.Second
	// maxSlotMovesWait bounds how long a restore waits for slot moves to finish. In an empty cluster they take seconds.
	maxSlotMovesWait = 30 * time.Second
	slotMovesPause   = 100 * time.Millisecond
	// maxImportBytes and maxImportKeys limit the size of an import request.
	maxImportBytes = 256 << 10
	maxImportKeys  = 1000
)

// importNote names the ArchiveReport that exists from the end of BeginRestore to the start of FinishRestore, while closed
// shards may lack keys.
const importNote = RestoreNote + "keys in progress"

// errPartialRestore does not match ErrRefused, which promises an open cluster.
var errPartialRestore = errors.New("the cluster is partially restored and remains closed, except for a shard that has other data: " +
	"delete that data and rerun the restore, or start over with a new cluster")

// HistoryHold protects the history of all shards from compaction, so that reads at a revision can outlast the retention
// period. If this process dies, the hold expires after a few minutes.
type HistoryHold struct {
	client        *Client
	id            uint64
	sinceRevision uint64
	ttl           time.Duration
	// hasOwner is set by HoldAs. Such a hold may have replaced the owner's earlier hold, so it must not be released after an
	// error.
	hasOwner bool
	err      error // why an option is invalid
	stop     context.CancelFunc
	done     chan struct{}

	mu                sync.Mutex      // guards the fields below
	heldSinceRevision uint64          // history since this revision is protected
	shardsWithHold    map[uint32]bool // shards with the hold
}

// HoldOption is an option for HoldHistory.
type HoldOption func(*HistoryHold)

// HoldSince protects the history since a revision, which must not be compacted yet.
func HoldSince(revision uint64) HoldOption {
	return func(h *HistoryHold) { h.sinceRevision = revision }
}

// HoldFor sets how long the hold lasts after this process has died.
func HoldFor(d time.Duration) HoldOption { return func(h *HistoryHold) { h.ttl = d } }

// HoldAs sets the owner of the hold. The hold replaces the owner's earlier hold, for example after a crash. Without an
// owner, a crashed process leaves its hold behind for the HoldFor period, and a shard allows at most 1,024 holds.
func HoldAs(owner string) HoldOption {
	return func(h *HistoryHold) {
		sum := sha256.Sum256([]byte(owner))
		h.id = binary.BigEndian.Uint64(sum[:]) | 1
		h.hasOwner = true
		if owner == "" {
			h.err = &explainedError{Kind: ErrInvalid, Message: "the owner of a hold is empty: set one, or omit HoldAs"}
		}
	}
}

// HoldHistory protects the history of all shards from compaction. All revisions after the call remain readable until
// Close. If most disks of a shard are nearly full, the cluster cancels the hold and Lost is closed. HoldHistory requires the
// backup permission, and fails with ErrCompacted if the revision passed to HoldSince has been compacted.
func (a *Admin) HoldHistory(ctx context.Context, opts ...HoldOption) (*HistoryHold, error) {
	h := &HistoryHold{
		client:         a.client,
		id:             rand.Uint64() | 1,
		ttl:            defaultHoldTTL,
		done:           make(chan struct{}),
		shardsWithHold: make(map[uint32]bool),
	}
	for _, o := range opts {
		o(h)
	}
	if h.ttl < time.Millisecond { // a TTL of 0 would release the hold
		h.err = &explainedError{Kind: ErrInvalid, Message: fmt.Sprintf("HoldFor is %v, must be positive", h.ttl)}
	}
	if h.err != nil {
		return nil, &Error{Op: "hold history", Err: h.err}
	}

	if err := h.update(ctx, h.sinceRevision, h.ttl, false /* renew */); err != nil {
		if !h.hasOwner {
			go h.release(context.WithoutCancel(ctx))
		}
		return nil, &Error{Op: "hold history", Err: err}
	}

	ctx, h.stop = context.WithCancel(context.WithoutCancel(ctx))
	go h.renew(ctx)
	return h, nil
}

// release cleans up a partially created hold. Otherwise a caller that keeps retrying could exhaust the per-shard hold
// limit.
func (h *HistoryHold) release(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, holdReleaseTimeout)
	defer cancel()
	_ = h.update(ctx, 0 /* since */, 0 /* ttl */, false /* renew */) // if this fails, the hold expires
}

// Lost returns a channel that is closed when the hold is released by Close or canceled by the cluster.
func (h *HistoryHold) Lost() <-chan struct{} { return h.done }

// Close releases the hold.
func (h *HistoryHold) Close(ctx context.Context) error {
	h.Abandon()
	if err := h.update(ctx, 0 /* since */, 0 /* ttl */, false /* renew */); err != nil {
		return &Error{Op: "release history hold", Err: err}
	}
	return nil
}

// Abandon stops renewing the hold without releasing it, so that another process can take it over within the HoldFor
// period.
func (h *HistoryHold) Abandon() {
	h.stop()
	<-h.done
}

// Move releases the history before a revision.
func (h *HistoryHold) Move(ctx context.Context, revision uint64) error {
	if err := h.update(ctx, revision, h.ttl, false /* renew */); err != nil {
		return &Error{Op: "hold history", Err: err}
	}
	return nil
}

func (h *HistoryHold) renew(ctx context.Context) {
	defer close(h.done)
	for {
		if notify.Pause(ctx, h.ttl/renewalsPerHold) != nil {
			return
		}
		// Only compaction is fatal. After other errors, the next attempt may still be in time.
		if err := h.update(ctx, 0 /* since */, h.ttl, true /* renew */); errors.Is(err, ErrCompacted) {
			return
		}
	}
}

// update creates or renews the hold on all shards, or releases it if ttl is 0. A renewal creates the hold on new shards.
func (h *HistoryHold) update(ctx context.Context, since uint64, ttl time.Duration, renew bool) error {
	return h.client.callBackupOnAllShards(ctx,
		func(ctx context.Context, b kvdpb.BackupClient, head *kvdpb.Header) (*kvdpb.ResponseHeader, error) {
			req := &kvdpb.HoldHistoryRequest{
				Header: head,
				Id:     h.id,
				Since:  since,
				TtlMs:  uint64(ttl.Milliseconds()),
				Renew:  renew,
			}
			h.mu.Lock()
			if renew && !h.shardsWithHold[head.Shard] {
				req.Since = h.heldSinceRevision
				req.Renew = false
			}
			h.mu.Unlock()

			resp, err := b.HoldHistory(ctx, req)
			if err != nil {
				return resp.GetHeader(), err
			}

			h.mu.Lock()
			h.shardsWithHold[head.Shard] = true
			h.heldSinceRevision = max(h.heldSinceRevision, resp.Since)
			h.mu.Unlock()
			return resp.GetHeader(), nil
		})
}

type backupCall func(context.Context, kvdpb.BackupClient, *kvdpb.Header) (*kvdpb.ResponseHeader, error)

// callBackupOnAllShards sends an RPC to every shard leader. The RPC must be idempotent.
func (c *Client) callBackupOnAllShards(ctx context.Context, rpc backupCall) error {
	return c.withAllShards(ctx, func(shards []*cluster.Shard) error {
		return forEachShard(shards, func(sh *cluster.Shard, _ func() bool) error { return c.callBackupOnShard(ctx, sh, rpc) })
	})
}

func (c *Client) callBackupOnShard(ctx context.Context, sh *cluster.Shard, rpc backupCall) error {
	return c.cluster.QueryLeader(ctx, sh, func(ctx context.Context, conn cluster.ShardConn) (*kvdpb.ResponseHeader, error) {
		return rpc(ctx, kvdpb.NewBackupClient(conn.Conn), conn.Header)
	})
}

// BeginRestore closes an empty cluster to clients so that Import can populate it. Clients block until
// FinishRestore. All later revisions are higher than the given one, which must exceed every revision ever read from
// the backed-up cluster.
//
// BeginRestore is idempotent. Like FinishRestore and Import, it requires the admin permission. If the cluster
// contains data, it fails with ErrRefused and leaves the cluster open. It does not open a partially restored cluster,
// and fails with a different error in that case.
func (a *Admin) BeginRestore(ctx context.Context, above uint64) error {
	if err := a.beginRestore(ctx, above); err != nil {
		return &Error{Op: "close the cluster for a restore", Err: err}
	}
	return nil
}

// CheckRestore fails like BeginRestore if the cluster has data, but changes nothing. closed reports whether an earlier
// BeginRestore has closed a shard, in which case the data is not checked.
//
// Experimental: intended for kvctl. It may change or be removed in any release.
func (a *Admin) CheckRestore(ctx context.Context) (closed bool, err error) {
	// With an outdated routing table, a shard would look closed.
	if _, err := a.client.cluster.GetNewestMap(ctx); err != nil {
		return false, &Error{Op: "check the cluster for a restore", Err: err}
	}

	var rejection error
	for _, sh := range a.client.cluster.RoutingTable().ShardsWithSlots {
		hasData, err := a.probeForData(ctx, sh)
		switch {
		case cluster.IsErrSlotsMoved(err):
			return true, nil
		case err != nil && !hasData:
			return false, &Error{Op: "check the cluster for a restore", Err: err}
		case err != nil:
			rejection = &Error{Op: "check the cluster for a restore", Err: err}
		}
	}
	return false, rejection
}

// beginRestore first closes the shards with data, which reject the request unless a restore has already closed them. A
// cluster in use therefore remains open, including its empty shards.
func (a *Admin) beginRestore(ctx context.Context, above uint64) error {
	nonEmpty, err := a.shardsWithData(ctx)
	if err != nil {
		return err
	}

	for _, sh := range nonEmpty {
		if err := a.client.callBackupOnShard(ctx, sh, closeShard(above)); err != nil {
			// A restore opens the shards only after populating all of them. If it crashed at that stage, some are still closed.
			return a.reopenIfRejected(ctx, err)
		}
	}

	// A shard still rejects this if it has just received data, or has a prepared transaction.
	if err := a.client.callBackupOnAllShards(ctx, closeShard(above)); err != nil {
		return a.reopenIfRejected(ctx, err)
	}

	err = a.ReportArchive(ctx, ArchiveReport{Archive: importNote})
	if errors.Is(err, ErrRefused) {
		return nil // the limit on reports must not prevent a restore
	}
	return err
}

// reopenIfRejected reopens all shards if one of them has rejected the request to close, so that the cluster is not left
// partially closed. It returns closeErr, unless reopening fails or would expose a partial restore.
func (a *Admin) reopenIfRejected(ctx context.Context, closeErr error) error {
	if !errors.Is(closeErr, ErrRefused) {
		return closeErr
	}
	if err := a.checkNoPartialRestore(ctx); err != nil {
		return err
	}
	return cmp.Or(a.openShards(ctx), closeErr)
}

// checkNoPartialRestore returns errPartialRestore if a shard is closed for an unfinished import. The note alone does not
// prove that, because stored data may hold the note of a finished restore.
func (a *Admin) checkNoPartialRestore(ctx context.Context) error {
	closed, err := a.hasClosedShard(ctx)
	if err != nil || !closed {
		return err
	}

	notes, err := a.Archives(ctx)
	if slices.ContainsFunc(notes, func(n ArchiveReport) bool { return n.Archive == importNote }) {
		return errPartialRestore
	}
	return err
}

// hasClosedShard reports whether a shard lacks the slots that the routing table assigns to it.
func (a *Admin) hasClosedShard(ctx context.Context) (bool, error) {
	for _, sh := range a.client.cluster.RoutingTable().ShardsWithSlots {
		hasData, err := a.probeForData(ctx, sh)
		if cluster.IsErrSlotsMoved(err) {
			return true, nil
		}
		if err != nil && !hasData {
			return false, err
		}
	}
	return false, nil
}

func closeShard(above uint64) backupCall {
	return func(ctx context.Context, b kvdpb.BackupClient, h *kvdpb.Header) (*kvdpb.ResponseHeader, error) {
		resp, err := b.CloseShard(ctx, &kvdpb.CloseShardRequest{Header: h, Above: above})
		return resp.GetHeader(), err
	}
}

// shardsWithData returns the shards that hold keys on any replica. If an open shard holds keys or leases, only that shard
// is returned. Locks are covered too, because every lock has a lease in its shard.
func (a *Admin) shardsWithData(ctx context.Context) (shards []*cluster.Shard, err error) {
	st, err := a.Status(ctx)
	if err != nil {
		return nil, err
	}

	t := a.client.cluster.RoutingTable()
	for _, s := range st.Shards {
		i := slices.IndexFunc(t.ShardsWithSlots, func(sh *cluster.Shard) bool { return sh.ID == s.ID })
		if i >= 0 && slices.ContainsFunc(s.Replicas, func(r ReplicaStatus) bool { return r.Keys > 0 }) {
			shards = append(shards, t.ShardsWithSlots[i])
		}
	}

	// Leases move with their slots, and a shard with incoming slots cannot be closed.
	if len(shards) == 0 {
		if err := a.awaitSlotMoves(ctx); err != nil {
			return nil, err
		}
	}

	for _, sh := range a.client.cluster.RoutingTable().ShardsWithSlots {
		hasData, err := a.probeForData(ctx, sh)
		switch {
		case hasData:
			return []*cluster.Shard{sh}, nil
		case err != nil && !cluster.IsErrSlotsMoved(err): // a shard that a restore has closed has neither slots nor data
			return nil, err
		}
	}
	return shards, nil
}

// probeForData reports whether an open shard holds keys or leases. It sends a request to close the shard with an invalid
// revision. That never succeeds, but a shard with data rejects it with ErrRefused before it validates the revision.
func (a *Admin) probeForData(ctx context.Context, sh *cluster.Shard) (hasData bool, err error) {
	err = a.client.callBackupOnShard(ctx, sh, closeShard(math.MaxUint64))
	if !errors.Is(err, ErrInvalid) {
		return errors.Is(err, ErrRefused), err
	}

	// That response does not tell an empty shard from a closed one. A closed shard rejects a list, because it has no slots.
	err = a.client.cluster.QueryLeader(ctx, sh, func(ctx context.Context, conn cluster.ShardConn) (*kvdpb.ResponseHeader, error) {
		resp, err := kvdpb.NewLeaseClient(conn.Conn).List(ctx, &kvdpb.LeaseListRequest{Header: conn.Header, Limit: 1})
		hasData = len(resp.GetLeases()) > 0
		return resp.GetHeader(), err
	})
	return hasData, err
}

// awaitSlotMoves waits for running and planned slot moves to finish. It gives up after maxSlotMovesWait, because slots
// cannot leave a shard that an interrupted restore has closed.
func (a *Admin) awaitSlotMoves(ctx context.Context) error {
	start := time.Now()
	for time.Since(start) < maxSlotMovesWait {
		m, err := a.Members(ctx)
		if err != nil {
			return err
		}
		if !slices.ContainsFunc(m.Open, func(w Move) bool { return w.ToShard != 0 }) {
			break
		}
		if err := notify.Pause(ctx, slotMovesPause); err != nil {
			return err
		}
	}
	_, err := a.client.cluster.GetNewestMap(ctx) // updates the routing table
	return err
}

// FinishRestore reopens the cluster after a restore. Earlier history is not available: watches fail with a
// *CompactedError, and retries of old writes are rejected.
func (a *Admin) FinishRestore(ctx context.Context) error {
	if err := a.UnregisterArchive(ctx, importNote); err != nil {
		return &Error{Op: "open the restored cluster", Err: errors.Unwrap(err)}
	}
	return a.openShards(ctx)
}

func (a *Admin) openShards(ctx context.Context) error {
	err := a.client.callBackupOnAllShards(ctx,
		func(ctx context.Context, b kvdpb.BackupClient, h *kvdpb.Header) (*kvdpb.ResponseHeader, error) {
			resp, err := b.OpenShard(ctx, &kvdpb.OpenShardRequest{Header: h})
			return resp.GetHeader(), err
		})
	if err != nil {
		return &Error{Op: "open the restored cluster", Err: err}
	}
	return nil
}

// Import writes keys with their original revisions into a closed cluster, without their leases. A key with an
// Expiry that is not Leased expires at that time. Version must be 1 if CreateRevision
// equals ModRevision, and higher otherwise. Any other key fails with ErrInvalid.
func (a *Admin) Import(ctx context.Context, kvs []KeyValue) error {
	t, err := a.client.cluster.WaitForTable(ctx, time.Until(a.client.cluster.Deadline(ctx)))
	if err != nil {
		return &Error{Op: "import", Err: err}
	}

	byShard := make(map[*cluster.Shard][]*kvdpb.KeyValue)
	for i := range kvs {
		kv := &kvs[i]
		sh := t.Owner(slot.Of([]byte(kv.Key)))
		version := &kvdpb.KeyValue{
			Key:            []byte(kv.Key),
			Value:          kv.Value,
			CreateRevision: kv.CreateRevision,
			ModRevision:    kv.ModRevision,
			Version:        kv.Version,
		}
		if kv.Expiry != nil && !kv.Expiry.Leased {
			version.Expiry = kv.Expiry.toProto()
		}
		byShard[sh] = append(byShard[sh], version)
	}

	var imports errgroup.Group
	for sh, versions := range byShard {
		imports.Go(func() error { return a.importInto(ctx, sh, versions) })
	}
	if err := imports.Wait(); err != nil {
		return &Error{Op: "import", Err: err}
	}
	return nil
}

func (a *Admin) importInto(ctx context.Context, sh *cluster.Shard, versions []*kvdpb.KeyValue) error {
	for len(versions) > 0 {
		n, bytes := 0, 0
		for n < len(versions) && n < maxImportKeys && bytes < maxImportBytes {
			bytes += len(versions[n].Key) + len(versions[n].Value)
			n++
		}
		batch := versions[:n]
		versions = versions[n:]

		err := a.client.callBackupOnShard(ctx, sh,
			func(ctx context.Context, b kvdpb.BackupClient, h *kvdpb.Header) (*kvdpb.ResponseHeader, error) {
				resp, err := b.Import(ctx, &kvdpb.ImportRequest{Header: h, Versions: batch})
				return resp.GetHeader(), err
			})
		if err != nil {
			return err
		}
	}
	return nil
}

// ShardData describes the data of a shard at a revision.
type ShardData struct {
	Shard uint32
	Keys  uint64
	Hash  uint64 // hash of all versions, in key order
}

// ShardDigests describes the data of each shard at a previously read revision, or at the current one if the revision is 0.
// owners maps each slot to the shard that owned it at that revision. One replica per shard computes the hash. ShardDigests
// fails with ErrUnavailable if slots have moved since and no replica of their former shard still has the data.
func (a *Admin) ShardDigests(ctx context.Context, revision uint64, owners []uint32) ([]ShardData, error) {
	resp, err := a.client.cluster.GetMap(ctx)
	if err != nil {
		return nil, &Error{Op: "hash the data", Err: err}
	}

	sets := make(map[uint32]*slot.Set)
	for slotID, id := range owners {
		if sets[id] == nil {
			sets[id] = new(slot.Set)
		}
		sets[id].Add(uint16(slotID))
	}

	var digests []ShardData
	for _, id := range slices.Sorted(maps.Keys(sets)) {
		i := slices.IndexFunc(resp.Map.Shards, func(s *kvdpb.Shard) bool { return s.Id == id })
		if i < 0 {
			return nil, &Error{Op: "hash the data", Err: fmt.Errorf("shard %d: %w: it was removed", id, ErrUnavailable)}
		}
		digest, err := a.readShardData(ctx, resp.Map.Shards[i], revision, sets[id][:])
		if err != nil {
			return nil, &Error{Op: "hash the data", Err: err}
		}
		digests = append(digests, digest)
	}
	return digests, nil
}

func (a *Admin) readShardData(ctx context.Context, s *kvdpb.Shard, revision uint64, slots []byte) (ShardData, error) {
	written, err := a.fetchShardRevision(ctx, s.Id, s.Replicas)
	if err != nil {
		return ShardData{}, fmt.Errorf("shard %d: %w", s.Id, err)
	}

	// If the shard's last write is below the revision, hash the data as of that write. The result is the same, because nothing
	// can be written at or below a revision that has been read.
	if revision == 0 || written < revision {
		revision = written
	}

	var lastErr error
	t := a.client.cluster.RoutingTable()
	for _, node := range s.Replicas {
		r := ReplicaConsistency{Node: node, Verdict: VerdictUnreachable, Err: errNoAddress}
		if n := t.Nodes[node]; n != nil {
			r.Err = nil
			r.fetchDigest(ctx, a.client, n, s.Id, revision, slots)
		}
		switch {
		case r.Err == nil:
			return ShardData{Shard: s.Id, Keys: r.Keys, Hash: r.DataHash}, nil
		case r.Verdict == VerdictCompacted, isAccessError(r.Err):
			return ShardData{}, fmt.Errorf("shard %d: %w", s.Id, r.Err)
		}
		lastErr = r.Err
	}
	return ShardData{}, fmt.Errorf("shard %d: %w: %w", s.Id, ErrUnavailable, lastErr) // no replica responded
}
