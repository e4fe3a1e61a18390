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
	"github.com/kvd-io/kvd/client/follow"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

const (
	// accessInterval is how often the mirror copies users, roles, tokens and quotas. Promote does so a last time.
	accessInterval = 10 * time.Second
	// accessTimeout bounds that, because no changes are written meanwhile.
	accessTimeout = 5 * time.Second
)

// errHistoryChanged makes Follow start over, which checks whether the target would lose anything.
var errHistoryChanged = errors.New("the source was recovered from a loss of quorum, or replaced")

// errTargetUpgraded makes Follow start over, which repairs the versions of keys.
var errTargetUpgraded = errors.New("the feature level of the target has changed")

// accessPair has the access records of both clusters.
type accessPair struct{ source, target *kvdpb.AccessRecords }

// readAccess reads the access records of both clusters.
func readAccess(ctx context.Context, source, target *client.Client) (accessPair, error) {
	read := func(c *client.Client, into *kvdpb.AccessRecords) error {
		data, err := c.Admin().BackupAccess(ctx)
		return cmp.Or(err, protojson.Unmarshal(data, into))
	}

	// The order matters: if another process copies newer records in between, the target's change count makes it reject these.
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
	return sameRecords(p.source.Users, p.target.Users) && sameRecords(p.source.Roles, p.target.Roles) && sameRecords(p.source.Tokens, p.target.Tokens)
}

// differences names what differs, for an operator.
func (p accessPair) differences() (names []string) {
	if !p.sameUsers() {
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

// copyTo makes the target's records equal to the source's. Quotas are set one by one, which also works in earlier releases and
// without an administrator.
func (p accessPair) copyTo(ctx context.Context, target *client.Admin) (err error) {
	if !p.sameUsers() || p.source.State.GetRights() > p.target.State.GetRights() {
		var data []byte
		data, err = protojson.Marshal(&kvdpb.AccessRecords{
			State:  &kvdpb.AccessState{Rights: p.source.State.GetRights(), LastUser: p.source.State.GetLastUser(), Changes: p.target.State.GetChanges()},
			Roles:  p.source.Roles,
			Users:  p.source.Users,
			Tokens: p.source.Tokens,
		})
		if err == nil {
			_, err = target.ReplaceUsers(ctx, data)
		}
	}

	want, have := p.source.State.GetQuotas(), p.target.State.GetQuotas()
	for _, quota := range have {
		if !slices.ContainsFunc(want, func(q *kvdpb.Quota) bool { return bytes.Equal(q.Prefix, quota.Prefix) }) {
			_, failed := target.RemoveQuota(ctx, string(quota.Prefix))
			err = cmp.Or(err, failed)
		}
	}
	for _, quota := range want {
		if !slices.ContainsFunc(have, func(q *kvdpb.Quota) bool { return proto.Equal(q, quota) }) {
			_, failed := target.SetQuota(ctx, client.QuotaChange{Prefix: string(quota.Prefix), Keys: &quota.Keys, Bytes: &quota.Bytes})
			err = cmp.Or(err, failed)
		}
	}
	return err
}

// syncAccess copies the access records if c.Access is set, and notes in c what still differs. rejection is the target's reason
// for that, if it has given one.
func syncAccess(ctx context.Context, source, target *client.Client, c *Cursor) (rejection, err error) {
	pair, err := readAccess(ctx, source, target)
	if err != nil {
		return nil, err
	}
	c.AccessDiffers = pair.differences()

	// The order matters: the records must predate a recovery of the source and a promotion of the target.
	sourceMap, err := source.Admin().ClusterMap(ctx)
	if err != nil {
		return nil, err
	}
	if follow.HistoryID(sourceMap) != c.SourceID {
		return nil, errHistoryChanged
	}
	stored, _, err := readCursor(ctx, target, CursorKey)
	changes := pair.source.State.GetChanges()
	if err != nil || !c.Access || stored.State == StatePromoted || changes < c.AccessChanges {
		return nil, err
	}
	c.AccessChanges = changes
	if len(c.AccessDiffers) == 0 {
		return nil, nil
	}

	rejection = pair.copyTo(ctx, target.Admin())
	isFinal := errors.Is(rejection, client.ErrRefused) || errors.Is(rejection, client.ErrDenied) || errors.Is(rejection, client.ErrUnauthenticated)
	if rejection != nil && !isFinal {
		return nil, rejection
	}
	pair, err = readAccess(ctx, source, target)
	if err == nil {
		c.AccessDiffers = pair.differences()
	}
	return rejection, err
}

// pollAccess calls syncAccess once per accessInterval. Failures are only reported, because they must not hold up the keys.
func (m *mirror) pollAccess(ctx context.Context) error {
	if time.Since(m.accessPolledAt) < accessInterval {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, accessTimeout)
	defer cancel()

	if !m.copiesVersions() {
		if latest, err := m.target.Admin().ClusterMap(ctx); err == nil && latest.FeatureLevel > m.targetLevel {
			return errTargetUpgraded
		}
	}

	next := m.partitions[0].cursor
	rejection, err := syncAccess(ctx, m.source, m.target, &next)
	m.accessPolledAt = time.Now()
	if errors.Is(err, errHistoryChanged) {
		return err
	}
	m.partitions[0].cursor = next // stored with the next write

	err = cmp.Or(err, rejection)
	if err != nil && next.Access && !follow.SameFailure(err, m.accessFailure, context.DeadlineExceeded) {
		m.opts.reportf("cannot mirror %s (see docs/operations/standby-cluster.md): %v", cmp.Or(strings.Join(next.AccessDiffers, " and "), "users"), err)
	}
	m.accessFailure = err
	return nil
}
