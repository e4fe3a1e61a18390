package mirror

import (
	"context"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/follow"
	"github.com/kvd-io/kvd/proto/revision"
)

// switchoverMargin is how far the target's revision is advanced beyond a reachable source's.
const switchoverMargin = time.Second

// Promotion is the result of Promote.
type Promotion struct {
	Cursor
	// NotCarried describes the state of the source that the target lacks, apart from changes after Cursor.Revision.
	NotCarried []string `json:"not_carried,omitempty"`
	// Warning is set if a cluster other than the target may accept writes.
	Warning string `json:"warning,omitempty"`
}

// handover holds the state of one Promote call.
type handover struct {
	source, target *client.Client // source is nil if it is lost
	demotion       *demotion      // nil if the source is lost
	notCarried     []string
	warning        string
}

// notCarriedf adds an entry to Promotion.NotCarried.
func (h *handover) notCarriedf(format string, args ...any) {
	h.notCarried = append(h.notCarried, fmt.Sprintf(format, args...))
}

// prepare transfers the state other than keys, and records what it cannot transfer. The target remains a valid standby.
func (h *handover) prepare(ctx context.Context) error {
	cursor, writtenAt, err := readCursor(ctx, h.target, CursorKey)
	if err != nil || cursor.State == StatePromoted {
		return err
	}

	if h.source != nil {
		// A rejection needs no handling: the remaining differences are listed below.
		if _, err := syncAccess(ctx, h.source, h.target, &cursor); err != nil {
			return fmt.Errorf("copy users and quotas: %w", err)
		}
	}
	h.listGaps(cursor)

	if err := h.listSessions(ctx, cursor); err != nil {
		return fmt.Errorf("list sessions: %w", err)
	}
	return h.advanceRevision(ctx, cursor, writtenAt)
}

// listGaps records what the target lacks according to its cursor. A running mirror sets all the fields that are checked here, but
// the stored cursor may be as old as the standby.
func (h *handover) listGaps(c Cursor) {
	if h.source == nil && c.RenewalsUpTo == 0 {
		h.notCarriedf("changes to users, roles, tokens and quotas: they were not mirrored")
	}
	for _, name := range c.AccessDiffers {
		h.notCarriedf("%s: the clusters differ", name)
	}
	if !c.Versions {
		h.notCarriedf("key versions: they were not mirrored")
	}
	if !c.StoredTTLs {
		h.notCarriedf("renewals of keys with TTLs: they were not mirrored")
	}
}

// listSessions records the sessions that do not survive the promotion.
func (h *handover) listSessions(ctx context.Context, c Cursor) error {
	if c.Lease != "" {
		// Short granted leases also serve as TTLs, for example for delayed messages. A full leaseTTL outlasts them.
		if _, err := h.target.KeepAlive(ctx, c.leaseID()); ignoreLeaseNotFound(err) != nil {
			return err
		}
		shared, err := h.target.LeaseState(ctx, c.leaseID())
		switch {
		case ignoreLeaseNotFound(err) != nil:
			return err
		case err != nil:
			h.notCarriedf("keys of sessions, which expired while the mirror was down")
		case len(shared.Keys) > 0:
			h.notCarriedf("keys of sessions or with an unknown TTL, which expire within a minute: at least %d, such as %q",
				len(shared.Keys), shared.Keys[0])
		}
	}
	if h.source == nil {
		h.notCarriedf("any sessions and locks")
		return nil
	}

	leases, err := follow.ListLeases(ctx, h.source)
	renewable := 0
	for _, lease := range leases {
		if !lease.KeyTTL && lease.Expires.After(time.Now()) {
			renewable++
		}
	}
	if renewable > 0 {
		h.notCarriedf("sessions and leases, which their holders cannot renew, with their locks and ephemeral znodes: %d", renewable)
	}
	return err
}

// advanceRevision moves the target past the source's revisions, and thereby its fencing tokens and lease IDs. writtenAt is the
// target's revision of the cursor.
func (h *handover) advanceRevision(ctx context.Context, cursor Cursor, writtenAt uint64) error {
	if h.source != nil {
		last, err := h.source.Internal().CurrentRevision(ctx)
		if err != nil {
			return fmt.Errorf("query the source: %w", err)
		}
		return h.target.Admin().AdvanceRevision(ctx, last+revision.FromDuration(switchoverMargin))
	}

	// The source may have run until now, with its clock as far ahead as when the cursor was written. Revisions are timestamps:
	// if the target stored the source's revision of 12:00:07 at its own 12:00:05, the source was at least 2s ahead. At the
	// target's 12:10:00, the source may therefore have reached 12:10:02.
	now, err := h.target.Internal().CurrentRevision(ctx)
	if err != nil {
		return err
	}
	ahead := max(cursor.Revision, writtenAt) - writtenAt
	estimate := max(now+ahead, revision.FromTime(time.Now()))
	return h.target.Admin().AdvanceRevision(ctx, estimate+revision.FromDuration(revision.SuccessorMargin))
}
