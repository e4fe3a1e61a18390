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

var txnStateNames = map[kvdpb.TxnInfo_State]string{
	kvdpb.TxnInfo_STATE_RUNNING:  "running",
	kvdpb.TxnInfo_STATE_PREPARED: "prepared",
	kvdpb.TxnInfo_STATE_DECIDED:  "decided",
}

// TxnInfo describes a cross-shard transaction on one participant.
type TxnInfo struct {
	ID    string
	Shard uint32 // the reporting shard
	// State is "running" while this shard coordinates the transaction and has not decided, "prepared" while it waits for the
	// decision of the coordinator, and "decided" while other shards have not executed their parts.
	State  string
	Anchor uint32   // the coordinator
	Others []uint32 // participants, as far as this shard knows
	// Revision is the revision at which the transaction was prepared or decided, or 0 while it is running.
	Revision uint64
	// Since is the approximate time that the transaction has spent in this state.
	Since time.Duration
	Keys  []string // the first of its keys on this shard
}

// PendingTxns lists the cross-shard transactions in progress, once per participating shard. Most last a few milliseconds. To
// execute a transaction, use Txn or Transact. Errors: ErrUnavailable, ErrClusterReplaced and ErrClosed. If some shards
// do not respond, PendingTxns returns partial results along with the error.
func (a *Admin) PendingTxns(ctx context.Context) ([]TxnInfo, error) {
	var (
		mu   sync.Mutex // guards txns
		txns []TxnInfo
	)
	err := a.client.queryAllLeaders(ctx,
		func(ctx context.Context, sh *cluster.Shard, conn cluster.ShardConn) (*kvdpb.ResponseHeader, error) {
			resp, err := conn.KV.ListTxns(ctx, &kvdpb.ListTxnsRequest{Header: conn.Header})

			mu.Lock()
			defer mu.Unlock()
			for _, t := range resp.GetTxns() {
				info := TxnInfo{
					ID:       t.Id,
					Shard:    sh.ID,
					State:    cmp.Or(txnStateNames[t.State], "unknown"),
					Anchor:   t.Anchor,
					Others:   t.Others,
					Revision: t.Revision,
					Since:    time.Duration(t.SinceMs) * time.Millisecond,
				}
				for _, key := range t.Keys {
					info.Keys = append(info.Keys, string(key))
				}
				txns = append(txns, info)
			}
			return resp.GetHeader(), err
		})

	slices.SortFunc(txns, func(a, b TxnInfo) int {
		return cmp.Or(cmp.Compare(b.Since, a.Since), cmp.Compare(a.ID, b.ID), cmp.Compare(a.Shard, b.Shard))
	})
	if err != nil {
		return txns, &Error{Op: "list transactions", Err: err}
	}
	return txns, nil
}

// ResolvedTxn is the outcome of a transaction that a shard had prepared.
type ResolvedTxn struct {
	ID        string
	Shard     uint32 // the shard that had prepared it
	Running   bool   // the transaction is still in progress, and was not changed
	Committed bool   // the transaction was committed; if this, Running and Silent are all false, it was aborted
	Silent    bool   // the coordinator is unreachable
	Revision  uint64 // the revision of the transaction's writes
}

// ResolveTxns makes shards fetch the outcome of prepared transactions from their coordinators and apply it. Without
// ids, it resolves all transactions. It is rarely needed, because shards do this automatically: a transaction that
// stays prepared for more than a few seconds is waiting for a shard without a quorum. It returns the same errors as
// PendingTxns, along with partial results.
func (a *Admin) ResolveTxns(ctx context.Context, ids ...string) ([]ResolvedTxn, error) {
	var (
		mu       sync.Mutex // guards resolved
		resolved []ResolvedTxn
	)
	err := a.client.queryAllLeaders(ctx,
		func(ctx context.Context, sh *cluster.Shard, conn cluster.ShardConn) (*kvdpb.ResponseHeader, error) {
			resp, err := conn.KV.ResolveTxns(ctx, &kvdpb.ResolveTxnsRequest{Header: conn.Header, Ids: ids})

			mu.Lock()
			defer mu.Unlock()
			for _, t := range resp.GetTxns() {
				resolved = append(resolved, ResolvedTxn{
					ID:        t.Id,
					Shard:     sh.ID,
					Running:   t.Running,
					Committed: t.Committed,
					Silent:    t.Silent,
					Revision:  t.Revision,
				})
			}
			return resp.GetHeader(), err
		})

	slices.SortFunc(resolved, func(a, b ResolvedTxn) int {
		return cmp.Or(cmp.Compare(a.ID, b.ID), cmp.Compare(a.Shard, b.Shard))
	})
	if err != nil {
		return resolved, &Error{Op: "resolve transactions", Err: err}
	}
	return resolved, nil
}
