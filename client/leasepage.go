package client

import (
	"cmp"
	"context"
	"slices"
	"sync"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// Each shard may hold any part of a page. So the first request to a shard is small, and each further one is larger.
const (
	firstLeaseBatch  = 128
	leaseBatchGrowth = 4
)

// LeasePage is a part of the cluster's leases.
type LeasePage struct {
	Leases []LeaseInfo // sorted by id, without Keys
	// Next is the value of after for the next page, or 0 if this page is the last.
	Next uint64
}

// LeasePage returns up to limit leases whose ids are above after. Pass 0 for the first page, and then LeasePage.Next. A limit
// of 0 selects DefaultPageSize. The pages are not a snapshot, but a lease that exists throughout is in exactly one of them.
// Errors: ErrInvalid, ErrUnavailable, ErrClusterReplaced and ErrClosed.
func (c *Client) LeasePage(ctx context.Context, after uint64, limit int) (LeasePage, error) {
	if limit < 0 {
		return LeasePage{}, &Error{Op: "list leases", Err: &explainedError{Kind: ErrInvalid, Message: "the limit is negative"}}
	}

	lowest := &lowestLeases{limit: cmp.Or(limit, DefaultPageSize)}
	err := c.listOnLeaders(ctx, "list-leases", nil /* slotID */, lowest.reset, func() pageFunc {
		cursor := after
		batch := min(firstLeaseBatch, lowest.limit)
		return func(ctx context.Context, leader cluster.ShardConn) (*kvdpb.ResponseHeader, bool, error) {
			req := &kvdpb.LeaseListRequest{Header: leader.Header, After: cursor, Limit: uint32(batch)}
			resp, err := kvdpb.NewLeaseClient(leader.Conn).List(ctx, req)
			if err != nil || len(resp.Leases) == 0 {
				return resp.GetHeader(), false, err
			}

			cursor = resp.Leases[len(resp.Leases)-1].Lease
			batch = min(leaseBatchGrowth*batch, DefaultPageSize)
			return resp.Header, lowest.add(resp), nil
		}
	})
	if err != nil {
		return LeasePage{}, &Error{Op: "list leases", Err: err}
	}

	page := LeasePage{Leases: lowest.leases}
	if lowest.more {
		page.Next = page.Leases[len(page.Leases)-1].ID
	}
	return page, nil
}

// lowestLeases keeps the leases with the lowest ids from the responses of all shards.
type lowestLeases struct {
	limit int

	mu     sync.Mutex // guards the fields below
	leases []LeaseInfo
	more   bool // some lease follows them
}

func (l *lowestLeases) reset() {
	l.leases = nil
	l.more = false
}

// add merges a response that has leases. It reports whether the next ones of that shard can belong to the page.
func (l *lowestLeases) add(resp *kvdpb.LeaseListResponse) (needsMore bool) {
	l.mu.Lock()
	defer l.mu.Unlock()

	for _, pb := range resp.Leases {
		l.leases = append(l.leases, newLeaseInfo(pb))
	}
	slices.SortFunc(l.leases, func(a, b LeaseInfo) int { return cmp.Compare(a.ID, b.ID) })
	if len(l.leases) < l.limit {
		return resp.More
	}

	l.more = l.more || resp.More || len(l.leases) > l.limit
	l.leases = l.leases[:l.limit]
	lastOfShard := resp.Leases[len(resp.Leases)-1].Lease
	return resp.More && lastOfShard < l.leases[l.limit-1].ID
}
