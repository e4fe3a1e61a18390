package mirror

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/follow"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// Access records are a cluster's users, roles, tokens, quotas and authentication mode. They are not in the change feed, so
// the mirror periodically reads them from both clusters and overwrites the target's if they differ.
//
// Copying outdated records could bring back a revoked token. Each cluster counts its access changes, which guards against
// that in two ways:
//
//   - The cursor remembers the source's count. If it holds 8 and a lagging source node reports 7, nothing is copied.
//   - The request that replaces the users carries the target's count as it was read, so the target rejects the request if
//     another process has changed its records since.

const (
	// accessInterval is how often the mirror copies users, roles, tokens and quotas. Promote makes a final copy.
	accessInterval = 10 * time.Second
	// accessTimeout bounds each copy, which blocks the replication of keys.
	accessTimeout = 5 * time.Second
)

// errHistoryChanged makes Follow start over, which checks whether the target would lose anything.
var errHistoryChanged = errors.New("the source was recovered from a loss of quorum, or replaced")

// accessPair holds the access records of both clusters.
type accessPair struct{ source, target *kvdpb.AccessRecords }

// readAccess reads the access records of both clusters.
func readAccess(ctx context.Context, source, target *client.Client) (accessPair, error) {
	read := func(c *client.Client, into *kvdpb.AccessRecords) error {
		data, err := c.Admin().BackupAccess(ctx)
		decodeErr := protojson.Unmarshal(data, into)
		return cmp.Or(err, decodeErr)
	}

	// Read the target first. If another process then copies newer records, the target's change count advances and it rejects
	// our stale ones.
	pair := accessPair{new(kvdpb.AccessRecords), new(kvdpb.AccessRecords)}
	if err := read(target, pair.target); err != nil {
		return pair, err
	}
	return pair, read(source, pair.source)
}

func sameRecords[T proto.Message](a, b []T) bool {
	return slices.EqualFunc(a, b, func(x, y T) bool { return proto.Equal(x, y) })
}

func (p accessPair) sameUsers() bool {
	return sameRecords(p.source.Users, p.target.Users) &&
		sameRecords(p.source.Roles, p.target.Roles) &&
		sameRecords(p.source.Tokens, p.target.Tokens)
}

// hasDeletions reports whether the target has recorded all names that the source has deleted.
func (p accessPair) hasDeletions() bool {
	return p.target.State.GetDeleted().Covers(p.source.State.GetDeleted())
}

// differences returns human-readable names for the kinds of records that differ.
func (p accessPair) differences() (names []string) {
	if !p.sameUsers() || !p.hasDeletions() {
		names = append(names, "users, roles or tokens")
	}
	if !sameRecords(p.source.State.GetQuotas(), p.target.State.GetQuotas()) {
		names = append(names, "quotas")
	}
	if p.source.State.GetRights() != p.target.State.GetRights() {
		names = append(names, "the authentication mode")
	}
	return names
}

// copyTo makes the target's records equal to the source's. Quotas are set one by one, which needs no administrator.
func (p accessPair) copyTo(ctx context.Context, target *client.Admin) (err error) {
	enablesAuthentication := p.source.State.GetRights() > p.target.State.GetRights()
	if !p.sameUsers() || enablesAuthentication || !p.hasDeletions() {
		err = p.replaceUsers(ctx, target)
	}

	want, have := p.source.State.GetQuotas(), p.target.State.GetQuotas()
	for _, quota := range have {
		if !slices.ContainsFunc(want, func(q *kvdpb.Quota) bool { return bytes.Equal(q.Prefix, quota.Prefix) }) {
			_, removeErr := target.RemoveQuota(ctx, string(quota.Prefix))
			err = cmp.Or(err, removeErr)
		}
	}
	for _, quota := range want {
		if !slices.ContainsFunc(have, func(q *kvdpb.Quota) bool { return proto.Equal(q, quota) }) {
			_, setErr := target.SetQuota(ctx, client.QuotaChange{
				Prefix:    string(quota.Prefix),
				Keys:      &quota.Keys,
				Bytes:     &quota.Bytes,
				RawPrefix: true,
			})
			err = cmp.Or(err, setErr)
		}
	}
	return err
}

// replaceUsers sends the source's users, roles, tokens and authentication mode to the target.
func (p accessPair) replaceUsers(ctx context.Context, target *client.Admin) error {
	data, err := protojson.Marshal(&kvdpb.AccessRecords{
		State: &kvdpb.AccessState{
			Rights:   p.source.State.GetRights(),
			LastUser: p.source.State.GetLastUser(),
			Changes:  p.target.State.GetChanges(),
			Deleted:  p.source.State.GetDeleted(),
		},
		Roles:  p.source.Roles,
		Users:  p.source.Users,
		Tokens: p.source.Tokens,
	})
	if err != nil {
		return err
	}
	_, err = target.ReplaceUsers(ctx, data)
	return err
}

// syncAccess copies the access records if cursor.Access is set, and records any remaining differences in cursor. rejection
// is set if the target rejected the copy.
func syncAccess(ctx context.Context, source, target *client.Client, cursor *Cursor) (rejection, err error) {
	pair, err := readAccess(ctx, source, target)
	if err != nil {
		return nil, err
	}
	cursor.AccessDiffers = pair.differences()

	// Check for a source recovery or target promotion after reading the records, so that the records predate both.
	sourceMap, err := source.Admin().ClusterMap(ctx)
	if err != nil {
		return nil, err
	}
	if follow.HistoryID(sourceMap) != cursor.SourceID {
		return nil, errHistoryChanged
	}
	stored, _, err := readCursor(ctx, target, CursorKey)
	if err != nil {
		return nil, err
	}
	changes := pair.source.State.GetChanges()
	staleRead := changes < cursor.AccessChanges
	if !cursor.Access || stored.State == StatePromoted || staleRead {
		return nil, nil
	}
	cursor.AccessChanges = changes
	if len(cursor.AccessDiffers) == 0 {
		return nil, nil
	}

	if err := pair.copyTo(ctx, target.Admin()); err != nil {
		if !isRejection(err) {
			return nil, err
		}
		rejection = err
	}

	// Even a rejected copy may have changed some records.
	pair, err = readAccess(ctx, source, target)
	if err != nil {
		return rejection, err
	}
	cursor.AccessDiffers = pair.differences()
	return rejection, nil
}

// isRejection reports whether a cluster declined a request, as opposed to failing to process it.
func isRejection(err error) bool {
	return errors.Is(err, client.ErrRefused) || errors.Is(err, client.ErrDenied) || errors.Is(err, client.ErrUnauthenticated)
}

// pollAccess calls syncAccess once per accessInterval. Failures are only reported, because they must not hold up the keys.
// It returns only errHistoryChanged and the errors of pollTargetMode.
func (m *mirror) pollAccess(ctx context.Context) error {
	if time.Since(m.accessPolledAt) < accessInterval {
		return nil
	}
	if err := m.pollTargetMode(ctx); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, accessTimeout)
	defer cancel()

	next := m.partitions[0].cursor
	rejection, err := syncAccess(ctx, m.source, m.target, &next)
	m.accessPolledAt = time.Now()
	if errors.Is(err, errHistoryChanged) {
		return err
	}
	m.partitions[0].cursor = next // stored with the next write

	err = cmp.Or(err, rejection)
	newFailure := err != nil && !follow.SameFailure(err, m.accessFailure, context.DeadlineExceeded)
	if newFailure && next.Access {
		records := cmp.Or(strings.Join(next.AccessDiffers, " and "), "users")
		m.opts.reportf("cannot mirror %s (see docs/operations/standby-cluster.md): %v", records, err)
	}
	m.accessFailure = err
	return nil
}
