package mirror

import (
	"context"
	"errors"
	"fmt"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/notify"
)

// The keys of the source's sessions all share one lease in the target, which the mirror renews until a promotion. When a
// session expires in the source, its keys are deleted there, and the mirror copies these deletions. For other leases, see
// leasecopies.go.

// errLeaseExpired makes Follow copy the session keys again.
var errLeaseExpired = errors.New("the mirror's lease in the target has expired, for example after a long pause of this process")

// renewalsPerTTL is how often the lease is renewed within its TTL.
const renewalsPerTTL = 6

// ensureSessionLease grants the lease in the target, unless it exists.
func (m *mirror) ensureSessionLease(ctx context.Context) error {
	if m.lease.Load() != 0 {
		return nil
	}
	id, err := m.target.Grant(ctx, leaseTTL)
	if err != nil {
		return fmt.Errorf("grant a lease in the target: %w", err)
	}

	// The cursor must record the lease before a key is attached, or the next process would not renew it.
	next := m.partitions[0].cursor
	next.Lease = formatLease(id)
	if err := m.partitions[0].writeWithCursor(ctx, m.target, nil /* ops */, next); err != nil {
		return err
	}
	m.lease.Store(id)
	return nil
}

// adoptLease takes over the lease of an earlier process. expired reports whether it has expired, so that its keys are gone.
func (m *mirror) adoptLease(ctx context.Context, id uint64) (expired bool, err error) {
	m.lease.Store(0)
	if id == 0 {
		return false, nil
	}
	if _, err := m.target.KeepAlive(ctx, id); errors.Is(err, client.ErrLeaseNotFound) {
		return true, nil
	} else if err != nil {
		return false, fmt.Errorf("renew the lease in the target: %w", err)
	}
	m.lease.Store(id)
	return false, nil
}

// renewLease renews the lease until ctx is done, even while the source is unavailable. It stops renewing after a
// promotion, so that the keys expire unless their owners rewrite them.
func (m *mirror) renewLease(ctx context.Context) {
	for {
		if notify.Pause(ctx, leaseTTL/renewalsPerTTL) != nil {
			return
		}
		id := m.lease.Load()
		if id == 0 {
			continue
		}

		cursor, _, err := readCursor(ctx, m.target, CursorKey)
		if err == nil && cursor.State == StatePromoted {
			continue
		}
		if _, err := m.target.KeepAlive(ctx, id); errors.Is(err, client.ErrLeaseNotFound) {
			m.expiredLease.Store(id)
		}
	}
}
