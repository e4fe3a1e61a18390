package mirror

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/follow"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// CursorKey is the key under which the target stores the Cursor. It is never copied from the source.
const CursorKey = kvdpb.MainMirrorCursorKey

// cursorSuffix is appended to a partition's tag to form its cursor key. These keys are hidden from etcd and Consul
// clients.
const cursorSuffix = kvdpb.MirrorCursorKey

// State is a target's replication state.
type State string

const (
	// StateCopying means that differences are being copied, so that some keys are older than others.
	StateCopying State = "copies"
	// StateFollowing means that the target is applying the source's changes.
	StateFollowing State = "follows"
	// StatePromoted means that the target has stopped following and accepts its own writes.
	StatePromoted State = kvdpb.MirrorPromotedState
)

// Cursor records a target's replication progress. The target stores it as JSON, which applications may also read.
//
// The cursor is written in the same transaction as the changes that it covers. Suppose that it is at revision 100, and
// that the changes up to 120 need two transactions. The first leaves Revision at 100, clears Consistent and sets PartialTo
// to 120. The second moves Revision to 120, clears PartialTo and sets Consistent. A mirror that crashes in between resumes
// at 100, and knows from PartialTo that reaching 110 does not make the target consistent: some keys may be newer than
// that.
//
// The fields under CursorKey combine to these states:
//
//	the target is                       State            other fields
//	being copied                        StateCopying
//	a snapshot of the source            StateFollowing   Consistent
//	between two revisions               StateFollowing   PartialTo
//	missing expired session keys        StateFollowing   neither of them
//	promoted, but maybe not writable    StatePromoted    Opening
//	promoted                            StatePromoted
//
// RolledBack may be added to any of them, and stays until a copy begins.
type Cursor struct {
	SourceID   string `json:"from"` // follow.HistoryID
	SourceName string `json:"name"` // Options.SourceName
	// TargetName is Options.TargetName, under which the source monitors the target.
	TargetName string `json:"target,omitempty"`
	// Revision is the source's revision up to which the target has all changes.
	Revision     uint64 `json:"revision"`
	RevisionTime string `json:"up_to,omitempty"` // time of Revision
	State        State  `json:"state"`
	// Consistent is true if the target's keys are exactly those that the source had at Revision.
	Consistent bool `json:"whole"`
	// PartialTo is set while the target has only some of the changes after Revision. It has all of them again once
	// Revision reaches PartialTo.
	PartialTo uint64 `json:"torn_to,omitempty"`
	// Lease is the target's lease for the keys of the source's sessions.
	Lease string `json:"lease,omitempty"`
	// LastRevisions samples the most recent changes up to Revision, to detect rollbacks (see follow.LastChanges).
	LastRevisions map[string]uint64 `json:"last,omitempty"`
	// LostWrites is set by a promotion without the source. ZooKeeper trees then skip sequence numbers.
	LostWrites bool `json:"lost_writes,omitempty"`
	// KeysUpTo is the target's revision up to which a mirror has written or checked the keys that this cursor covers. A newer key is
	// a client's. 0 stands for the revision of the cursor itself.
	KeysUpTo uint64 `json:"keys_up_to,omitempty"`

	// The remaining fields are valid only under CursorKey.

	// Opening is set from a promotion until the target has been made writable, which a promotion does only once.
	Opening bool `json:"opening,omitempty"`
	// RolledBack is set once the source has lost changes that the target has. The evidence does not survive a compaction.
	RolledBack bool `json:"rolled_back,omitempty"`
	// Versions is true if the keys have the same versions as in the source.
	Versions bool `json:"versions,omitempty"`
	// RenewalsUpTo is the source's revision up to which TTLs include all renewals. If it is 0, TTLs are not mirrored.
	RenewalsUpTo uint64 `json:"renewals,omitempty"`
	// StoredTTLs is true if RenewalsUpTo also covers the TTLs that are stored with their keys.
	StoredTTLs bool `json:"stored_ttls,omitempty"`
	// Access is true if users, roles, tokens and quotas are mirrored.
	Access bool `json:"access,omitempty"`
	// AccessChanges is the source's count of access changes, so that a lagging node cannot bring back a revoked token.
	AccessChanges uint64 `json:"access_changes,omitempty"`
	// AccessDiffers names the access records that differed at the last comparison.
	AccessDiffers []string `json:"access_differs,omitempty"`
}

const (
	// maxLastChanges and maxLastKeyBytes keep cursors short.
	maxLastChanges  = 4
	maxLastKeyBytes = 128
	timeLayout      = "2006-01-02T15:04:05.000Z07:00"
)

// movedTo returns the cursor of a target that has all changes up to a revision.
func (c Cursor) movedTo(revision uint64, last follow.LastChanges) Cursor {
	c.Revision = revision
	c.RevisionTime = client.TimeOf(revision).UTC().Format(timeLayout)
	c.LastRevisions = nil
	for _, change := range slices.Backward(last) {
		storable := len(change.Key) <= maxLastKeyBytes && utf8.ValidString(change.Key)
		if storable && len(c.LastRevisions) < maxLastChanges {
			if c.LastRevisions == nil {
				c.LastRevisions = make(map[string]uint64)
			}
			c.LastRevisions[change.Key] = change.Revision
		}
	}

	if c.Revision >= c.PartialTo {
		c.PartialTo = 0
	}
	c.Consistent = c.State == StateFollowing && c.PartialTo == 0
	return c
}

func (c Cursor) lastChanges() (last follow.LastChanges) {
	for _, key := range slices.Sorted(maps.Keys(c.LastRevisions)) {
		last.Add(follow.LastChange{Key: key, Revision: c.LastRevisions[key]})
	}
	return last
}

func formatLease(id uint64) string {
	if id == 0 {
		return ""
	}
	return fmt.Sprintf("%016x", id)
}

// leaseID parses c.Lease. It returns 0 if there is no lease.
func (c Cursor) leaseID() (id uint64) {
	_, _ = fmt.Sscanf(c.Lease, "%x", &id)
	return id
}

// ErrNotFollowing means that a cluster has never followed another one.
var ErrNotFollowing = errors.New("the cluster is not a mirror: start mirroring with 'kvctl mirror follow'")

// Status is the state of a target.
type Status struct {
	Cursor
	// Behind is the age of Cursor.Revision. It is measured by the clock of this host or of the target, whichever is
	// ahead.
	Behind time.Duration
}

// ReadStatus returns the status of a target. The error is ErrNotFollowing if the cluster has never followed another.
func ReadStatus(ctx context.Context, target *client.Client) (Status, error) {
	c, _, err := readCursor(ctx, target, CursorKey)
	if err != nil {
		return Status{}, err
	}
	if c.State == "" {
		return Status{}, ErrNotFollowing
	}

	cursorTime := client.TimeOf(c.Revision)
	st := Status{Cursor: c, Behind: max(time.Since(cursorTime), 0)}
	if c.State != StateFollowing { // the target may deny all other reads
		return st, nil
	}

	now, err := target.Internal().CurrentRevision(ctx)
	if err != nil {
		return Status{}, err
	}
	st.Behind = max(st.Behind, client.TimeOf(now).Sub(cursorTime))
	st.Consistent, err = c.isConsistent(ctx, target)
	return st, err
}

// isConsistent returns c.Consistent, or false if the session keys expired while the mirror was down.
func (c Cursor) isConsistent(ctx context.Context, target *client.Client) (bool, error) {
	if !c.Consistent || c.Lease == "" {
		return c.Consistent, nil
	}
	info, err := target.Admin().LeaseTTL(ctx, c.leaseID())
	return err == nil && !info.Ending, ignoreLeaseNotFound(err)
}

// readCursor returns a cursor, and the ModRevision of its key. Both are zero if there is none.
func readCursor(ctx context.Context, target *client.Client, key string) (c Cursor, modRevision uint64, err error) {
	kv, err := target.Get(ctx, key)
	if errors.Is(err, client.ErrNotFound) {
		return Cursor{}, 0, nil
	}
	if err != nil {
		return Cursor{}, 0, err
	}

	d := json.NewDecoder(strings.NewReader(string(kv.Value)))
	if err := d.Decode(&c); err != nil || c.State == "" {
		return Cursor{}, 0, fmt.Errorf(
			"key %s is reserved for the mirror's cursor, but holds a different value: delete the key, or use another one", key)
	}
	return c, kv.ModRevision, nil
}
