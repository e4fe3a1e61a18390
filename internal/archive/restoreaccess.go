package archive

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/follow"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// A restore brings back the access records (users, roles, tokens, quotas, keyspaces and the policy) before the first key, so the
// keys are never readable with fewer credentials than in their source, wherever the restore is interrupted.
//
// Users are restored at most once, because a second time would bring back the tokens that have been revoked in between. The
// cluster records that it has them until the restore completes: see kvdpb.AccessState.UsersRestored.

var (
	// ErrUnprotected means that a cluster would serve the keys of a backup without credentials, although their source did not.
	ErrUnprotected = errors.New("the backed-up cluster requires authentication, but this one does not")
	// ErrNeedsAdministrator means that the client could not restore the users of a backup, or would lose its access by doing so.
	ErrNeedsAdministrator = errors.New("the backup has users, and restoring them with the keys requires an administrator's credentials")
)

// CheckProtection returns ErrUnprotected unless the keys that o selects may be written to a cluster without their users.
func (a *Archive) CheckProtection(ctx context.Context, c *client.Client, m *Manifest, o RestoreOptions) error {
	if enabled, err := follow.RequiresAuthentication(ctx, c); enabled || err != nil {
		return err
	}

	backup, err := a.accessFor(ctx, m, o)
	if err != nil {
		return err
	}
	// Users are stored later than keys, and a key that is a secret today may have been written before.
	newest, err := a.newestAccess(ctx, m.Cluster)
	if err != nil {
		return err
	}

	if requiresAuthentication(backup) || requiresAuthentication(newest) {
		return ErrUnprotected
	}
	return nil
}

func requiresAuthentication(r *kvdpb.AccessRecords) bool {
	return r.GetState().GetRights() == kvdpb.AccessState_RIGHTS_ON
}

// accessFor returns the access records as of the restore point, or by default the newest ones.
func (a *Archive) accessFor(ctx context.Context, m *Manifest, o RestoreOptions) (*kvdpb.AccessRecords, error) {
	if o.RevisionIsDefault {
		return a.accessAt(ctx, m.Cluster, 0 /* rev */)
	}

	records, err := a.accessAt(ctx, m.Cluster, max(o.Revision, m.Revision))
	if err != nil {
		return nil, err
	}
	newest, err := a.newestAccess(ctx, m.Cluster)
	if err != nil {
		return nil, err
	}
	applyRevocations(records, newest)
	return records, nil
}

// applyRevocations invalidates the credentials that a later version no longer accepts. It adds none, because the restore may be meant
// to undo an intruder's changes.
func applyRevocations(records, later *kvdpb.AccessRecords) {
	if later.GetState() == nil { // see newestAccess
		return
	}

	laterTokens := make(map[string]bool)
	for _, token := range later.Tokens {
		laterTokens[token.GetId()] = true
	}
	records.Tokens = slices.DeleteFunc(records.Tokens, func(t *kvdpb.Token) bool { return !laterTokens[t.GetId()] })

	laterUsers := make(map[uint64]*kvdpb.User)
	for _, user := range later.Users {
		laterUsers[user.GetId()] = user
	}
	for _, user := range records.Users {
		user.CertificatesSinceMs = max(user.CertificatesSinceMs, laterUsers[user.Id].GetCertificatesSinceMs())
		user.Disabled = user.Disabled || laterUsers[user.Id].GetDisabled()
	}
}

// newestAccess returns the newest access records. They are empty if they are damaged, which may be why an older backup is restored.
func (a *Archive) newestAccess(ctx context.Context, cluster string) (*kvdpb.AccessRecords, error) {
	records, err := a.accessAt(ctx, cluster, 0 /* rev */)
	if errors.As(err, new(*CorruptError)) || errors.As(err, new(KeyError)) {
		return new(kvdpb.AccessRecords), nil
	}
	return records, err
}

func (a *Archive) accessAt(ctx context.Context, cluster string, rev uint64) (*kvdpb.AccessRecords, error) {
	data, _, err := a.UsersAndRolesAt(ctx, cluster, rev)
	if err != nil {
		return nil, err
	}
	return decodeAccess(data)
}

func decodeAccess(data []byte) (*kvdpb.AccessRecords, error) {
	records := new(kvdpb.AccessRecords)
	if err := protojson.Unmarshal(data, records); err != nil {
		return nil, fmt.Errorf("decode users and roles: %w", err)
	}
	return records, nil
}

func readAccess(ctx context.Context, c *client.Client) (*kvdpb.AccessRecords, error) {
	data, err := c.Admin().BackupAccess(ctx)
	if err != nil {
		return nil, err
	}
	return decodeAccess(data)
}

func writeAccess(ctx context.Context, c *client.Client, records *kvdpb.AccessRecords) (client.AccessChanged, error) {
	data, err := protojson.Marshal(records)
	if err != nil {
		return client.AccessChanged{}, err
	}
	return c.Admin().RestoreAccess(ctx, data)
}

func hasUsersOrRoles(r *kvdpb.AccessRecords) bool { return len(r.Users)+len(r.Roles) > 0 }

// planAccess returns the access records that a restore has to write, or nil if there are none. It fails if the client cannot write
// them, or if they would leave the keys unprotected.
func (a *Archive) planAccess(ctx context.Context, c *client.Client, m *Manifest, o RestoreOptions) (*kvdpb.AccessRecords, error) {
	if o.KeysOnly {
		return nil, nil
	}
	backup, err := a.accessFor(ctx, m, o)
	if err != nil {
		return nil, err
	}
	me, err := c.Admin().WhoAmI(ctx)
	switch {
	case me.AwaitingRestore:
		return backup, nil
	case err != nil && !errors.Is(err, client.ErrUnauthenticated): // a cluster without authentication ignores the credentials
		return nil, err
	}

	have, err := readAccess(ctx, c)
	if err != nil {
		return nil, err
	}
	clusterMap, err := c.Admin().LatestClusterMap(ctx)
	if err != nil {
		return nil, err
	}
	missing := missingAccess(backup, have, strings.HasPrefix(m.Cluster, clusterMap.ClusterID))

	// The admin socket serves only the requests for users, so its caller would be locked out of the keys.
	isLockedOut := me.Credential == "socket" && requiresAuthentication(missing)
	switch {
	case missing.AffectsUsers() && (!follow.IsAdministrator(me) || isLockedOut):
		return nil, ErrNeedsAdministrator
	case !requiresAuthentication(missing):
		if err := a.CheckProtection(ctx, c, m, o); err != nil {
			return nil, err
		}
	}

	if proto.Size(missing) == 0 {
		return nil, nil
	}
	return missing, nil
}

// missingAccess returns the part of a backup's records that a cluster needs. isSource is set if the backup is of that cluster.
func missingAccess(backup, have *kvdpb.AccessRecords, isSource bool) *kvdpb.AccessRecords {
	missing := new(kvdpb.AccessRecords)
	if isSource { // its own records are newer
		return missing
	}

	// Keyspaces and the policy are written after the other records, so an interrupted restore may lack them.
	for _, space := range backup.Spaces {
		if !slices.ContainsFunc(have.Spaces, func(s *kvdpb.Space) bool { return s.Name == space.Name && s.Tag == space.Tag }) {
			missing.Spaces = append(missing.Spaces, space)
		}
	}
	if have.Policy == nil {
		missing.Policy = backup.Policy
	}
	if have.GetState().GetUsersRestored() {
		return missing
	}

	hasSameUsers := equalRecords(have.Users, backup.Users) && equalRecords(have.Roles, backup.Roles) && equalRecords(have.Tokens, backup.Tokens)
	hasDeletions := have.GetState().GetDeleted().Covers(backup.GetState().GetDeleted())
	if backup.AffectsUsers() && (!hasSameUsers || !hasDeletions) {
		missing.State = backup.State
		missing.Roles = backup.Roles
		missing.Users = backup.Users
		missing.Tokens = backup.Tokens
		missing.Merge = hasUsersOrRoles(have)
		return missing
	}

	var quotas []*kvdpb.Quota
	for _, quota := range backup.GetState().GetQuotas() {
		if !slices.ContainsFunc(have.GetState().GetQuotas(), func(q *kvdpb.Quota) bool { return bytes.Equal(q.Prefix, quota.Prefix) }) {
			quotas = append(quotas, quota)
		}
	}
	if len(quotas) > 0 {
		missing.State = &kvdpb.AccessState{Quotas: quotas}
	}
	return missing
}

func equalRecords[T proto.Message](a, b []T) bool {
	return slices.EqualFunc(a, b, func(x, y T) bool { return proto.Equal(x, y) })
}

// restoreAccess writes the access records of a restore.
func (a *Archive) restoreAccess(ctx context.Context, c *client.Client, m *Manifest, o RestoreOptions, result *RestoreResult) error {
	records, err := a.planAccess(ctx, c, m, o)
	if records == nil {
		return err
	}

	changed, err := writeAccess(ctx, c, records)
	if err != nil {
		return err
	}
	result.Notice = strings.Join(changed.Notes, "; ")
	result.WithUsers = records.AffectsUsers()
	return nil
}

// completeAccess tells the cluster that the restore is complete, if it has recorded one.
func completeAccess(ctx context.Context, c *client.Client, o RestoreOptions) error {
	if !o.Initial {
		have, err := readAccess(ctx, c)
		if err != nil || !have.GetState().GetUsersRestored() || have.State.AwaitingRestore {
			return err
		}
	}
	_, err := c.Admin().CompleteRestore(ctx)
	return err
}

// RestoreAccess restores a result of UsersAndRolesAt without any keys. A cluster that has its own users keeps them, and must have
// no keys, so that a mistaken endpoint cannot give old tokens access to a cluster that is in use.
func RestoreAccess(ctx context.Context, c *client.Client, usersAndRoles []byte) (client.AccessChanged, error) {
	backup, err := decodeAccess(usersAndRoles)
	if err != nil {
		return client.AccessChanged{}, err
	}
	have, err := readAccess(ctx, c)
	if err != nil {
		return client.AccessChanged{}, err
	}

	if hasUsersOrRoles(have) && !have.State.GetUsersRestored() && !have.State.GetAwaitingRestore() {
		me, err := c.Admin().WhoAmI(ctx)
		if err != nil {
			return client.AccessChanged{}, err
		}
		if me.Credential == "socket" { // which cannot tell whether there are keys
			return client.AccessChanged{}, fmt.Errorf("%w: the cluster already has users or roles: to add the backup's, "+
				"use an administrator's credentials instead of the admin socket", client.ErrRefused)
		}
		hasKeys, err := HasKeys(ctx, c)
		if err != nil {
			return client.AccessChanged{}, err
		}
		backup.Merge = !hasKeys
	}
	return writeAccess(ctx, c, backup)
}
