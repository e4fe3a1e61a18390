package client

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TxnState is the state of a cross-shard transaction on one participant.
type TxnState uint8

const (
	// TxnRunning means that this shard coordinates the transaction, and has not decided yet.
	TxnRunning TxnState = iota + 1
	// TxnPrepared means that this shard waits for the decision of the coordinator.
	TxnPrepared
	// TxnDecided means that this shard has decided, and others have not executed their parts yet.
	TxnDecided
)

// String returns the state's name.
func (s TxnState) String() string {
	names := [...]string{TxnRunning: "running", TxnPrepared: "prepared", TxnDecided: "decided"}
	if int(s) < len(names) && names[s] != "" {
		return names[s]
	}
	return "unknown"
}

// TxnInfo describes a cross-shard transaction on one participant.
type TxnInfo struct {
	ID     string
	Shard  uint32 // the shard that reports this
	State  TxnState
	Anchor uint32   // the coordinator
	Others []uint32 // participants, as far as this shard knows
	// Revision is the revision at which it was prepared or decided; 0 while it runs.
	Revision uint64
	// Since is how long it has been in this state, roughly.
	Since time.Duration
	Keys  []string // the first of its keys on this shard
}

// PendingTxns lists the cross-shard transactions in progress, once per participating shard. Most last a few milliseconds. To
// execute a transaction, use Txn or Transact. Errors: ErrUnavailable, ErrClusterReplaced and ErrClosed. If some shards
// do not respond, Txns returns partial results along with the error.
func (a *Admin) PendingTxns(ctx context.Context) ([]TxnInfo, error) {
	var (
		mu  sync.Mutex // guards all
		all []TxnInfo
	)
	err := a.client.queryAllLeaders(ctx, func(ctx context.Context, sh *cluster.Shard, at cluster.ShardConn) (*kvdpb.ResponseHeader, error) {
		resp, err := at.KV.ListTxns(ctx, &kvdpb.ListTxnsRequest{Header: at.Header})
		mu.Lock()
		defer mu.Unlock()
		for _, t := range resp.GetTxns() {
			info := TxnInfo{
				ID:       t.Id,
				Shard:    sh.ID,
				State:    TxnState(t.State),
				Anchor:   t.Anchor,
				Others:   t.Others,
				Revision: t.Revision,
				Since:    time.Duration(t.SinceMs) * time.Millisecond,
			}
			for _, key := range t.Keys {
				info.Keys = append(info.Keys, string(key))
			}
			all = append(all, info)
		}
		return resp.GetHeader(), err
	})
	slices.SortFunc(all, func(a, b TxnInfo) int {
		return cmp.Or(cmp.Compare(b.Since, a.Since), cmp.Compare(a.ID, b.ID), cmp.Compare(a.Shard, b.Shard))
	})
	if err != nil {
		return all, &Error{Op: "list transactions", Err: err}
	}
	return all, nil
}

// ResolvedTxn is the outcome of a transaction that a shard had prepared.
type ResolvedTxn struct {
	ID        string
	Shard     uint32 // the shard that had prepared it
	Running   bool   // the transaction is still in progress, and was not changed
	Committed bool   // the transaction was committed; if Running and Silent are false, too, it was aborted
	Silent    bool   // the coordinator is unreachable
	Revision  uint64 // of its writes
}

// ResolveTxns makes shards fetch the outcome of prepared transactions from their coordinators and apply it. Without
// ids, it resolves all transactions. It is rarely needed, because shards do this automatically: a transaction that
// stays prepared for more than a few seconds is waiting for a shard without a quorum. It returns the same errors as
// Txns, along with partial results.
func (a *Admin) ResolveTxns(ctx context.Context, ids ...string) ([]ResolvedTxn, error) {
	var (
		mu  sync.Mutex // guards all
		all []ResolvedTxn
	)
	err := a.client.queryAllLeaders(ctx, func(ctx context.Context, sh *cluster.Shard, at cluster.ShardConn) (*kvdpb.ResponseHeader, error) {
		resp, err := at.KV.ResolveTxns(ctx, &kvdpb.ResolveTxnsRequest{Header: at.Header, Ids: ids})
		mu.Lock()
		defer mu.Unlock()
		for _, t := range resp.GetTxns() {
			all = append(all, ResolvedTxn{ID: t.Id, Shard: sh.ID, Running: t.Running, Committed: t.Committed, Silent: t.Silent, Revision: t.Revision})
		}
		return resp.GetHeader(), err
	})
	slices.SortFunc(all, func(a, b ResolvedTxn) int { return cmp.Or(cmp.Compare(a.ID, b.ID), cmp.Compare(a.Shard, b.Shard)) })
	if err != nil {
		return all, &Error{Op: "resolve transactions", Err: err}
	}
	return all, nil
}
