package access

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// Users, roles and tokens are adopted from another cluster in three situations:
//
//   - A backup is restored into a cluster without users or roles, which also adopts its authentication mode.
//   - A backup is restored into a cluster that has its own users. These are merged into the backup's, so that their
//     credentials stay valid during the restore.
//   - A mirror replaces the records of its standby cluster with those of its source.

// Backup returns the records in the form in which backups store them.
func (r Records) Backup() *kvdpb.AccessRecords {
	state := r.State
	// These fields describe this cluster's role in a mirror, which a restore does not adopt.
	if state.GetDemoted() || state.GetStandby() || state.GetSwitchover() != nil {
		state = proto.CloneOf(state)
		state.Demoted = false
		state.Standby = false
		state.Sync = nil
		state.Switchover = nil
	}
	return &kvdpb.AccessRecords{
		State:  state,
		Roles:  r.Roles(),
		Users:  r.Users(),
		Tokens: r.Tokens(),
	}
}

// restore adopts the records of a backup. It never weakens the authentication mode.
func (d *draft) restore(from *kvdpb.AccessRecords) error {
	if d.updated.State.AwaitingRestore {
		if d.updated.State.UsersRestored { // an interrupted attempt already restored them
			return nil
		}
		d.updated.State.UsersRestored = true
		d.updated.State.Quotas = from.GetState().GetQuotas()
		return d.restoreUsers(withInitialUsers(from, d.updated, d.now))
	}

	if err := d.restoreQuotas(from.GetState().GetQuotas()); err != nil || !from.AffectsUsers() {
		return err
	}

	if d.updated.users.Len()+d.updated.roles.Len() > 0 {
		if !from.Merge {
			return errors.New("the cluster already has users or roles, and a restore does not replace them")
		}
		from = withOwnUsers(from, d.updated, d.now)
	}
	d.updated.State.Rights = max(d.updated.State.Rights, min(from.GetState().GetRights(), kvdpb.AccessState_RIGHTS_ON))
	d.updated.State.UsersRestored = true
	return d.restoreUsers(from)
}

// restoreUsers is adoptUsers for a backup, which may contain users that this cluster has deleted since.
func (d *draft) restoreUsers(from *kvdpb.AccessRecords) error {
	from = proto.CloneOf(from)
	for _, user := range from.GetUsers() {
		rejectDeleted(user, d.updated.State.Deleted, certificateNames(user))
	}
	return d.adoptUsers(from)
}

// restoreQuotas sets the quotas of a backup, and keeps those on other prefixes.
func (d *draft) restoreQuotas(quotas []*kvdpb.Quota) error {
	for _, q := range quotas {
		if err := d.changeQuota(&kvdpb.QuotaChange{Prefix: q.GetPrefix(), Keys: new(q.GetKeys()), Bytes: new(q.GetBytes())}); err != nil {
			return fmt.Errorf("restore the quota on %s: %w", kvdpb.KeyText(q.GetPrefix()), err)
		}
	}
	return nil
}

// withOwnUsers is withInitialUsers for a cluster that was not prepared for the backup. Callers without credentials get the roles
// that they have in a backup with authentication, whose keys they could otherwise read, and else those that they have in the cluster.
func withOwnUsers(backup *kvdpb.AccessRecords, own Records, now time.Time) *kvdpb.AccessRecords {
	backup = proto.CloneOf(backup)
	own = own.clone()
	if backup.GetState().GetRights() == kvdpb.AccessState_RIGHTS_ON {
		own.delete(userKeyPrefix + Anonymous)
	} else if own.State.GetRights() == kvdpb.AccessState_RIGHTS_ON {
		backup.Users = slices.DeleteFunc(backup.Users, func(u *kvdpb.User) bool { return u.GetName() == Anonymous })
	}
	return withInitialUsers(backup, own, now)
}

// withInitialUsers merges a new cluster's records into a backup's. A user that exists in both gets the union of the roles
// and credentials, unless the backup has disabled it. For a role that exists in both, the backup wins.
func withInitialUsers(backup *kvdpb.AccessRecords, initial Records, now time.Time) *kvdpb.AccessRecords {
	merged := &kvdpb.AccessRecords{State: new(kvdpb.AccessState)}
	proto.Merge(merged, backup)
	for _, role := range initial.Roles() {
		if !slices.ContainsFunc(merged.Roles, func(r *kvdpb.Role) bool { return r.Name == role.Name }) {
			merged.Roles = append(merged.Roles, role)
		}
	}

	userIDs := make(map[string]uint64)
	for _, user := range initial.Users() {
		i := slices.IndexFunc(merged.Users, func(u *kvdpb.User) bool { return u.Name == user.Name })
		if i < 0 {
			i = len(merged.Users)
			merged.State.LastUser++
			merged.Users = append(merged.Users, &kvdpb.User{Name: user.Name, Id: merged.State.LastUser, Disabled: user.Disabled})
			rejectDeleted(merged.Users[i], merged.State.Deleted, certificateNames(user))
		}
		restored := merged.Users[i]
		if restored.Disabled && !user.Disabled {
			// Enabling the user must not revive its old credentials.
			restored.Disabled = false
			restored.Roles = nil
			restored.Certificates = nil
			restored.CertificatesSinceMs = max(restored.CertificatesSinceMs, uint64(now.UnixMilli()))
			merged.Tokens = slices.DeleteFunc(merged.Tokens, func(t *kvdpb.Token) bool { return t.User == user.Name })
		}
		restored.Roles = union(restored.Roles, user.Roles)
		restored.CertificatesSinceMs = max(restored.CertificatesSinceMs, user.CertificatesSinceMs)
		known := len(restored.Certificates)
		restored.Certificates = union(restored.Certificates, user.Certificates)
		rejectDeleted(restored, merged.State.Deleted, restored.Certificates[known:])
		userIDs[user.Name] = restored.Id
	}

	merged.Tokens = slices.DeleteFunc(merged.Tokens, func(t *kvdpb.Token) bool {
		return initial.token(t.Id) != nil
	})
	for _, token := range initial.Tokens() {
		token = proto.CloneOf(token)
		token.UserId = userIDs[token.User]
		merged.Tokens = append(merged.Tokens, token)
	}
	return merged
}

func union(names, more []string) []string {
	for _, name := range more {
		if !slices.Contains(names, name) {
			names = append(names, name)
		}
	}
	return names
}

// replace adopts the users, roles and tokens of a mirror's source. It never weakens the authentication mode.
func (d *draft) replace(from *kvdpb.AccessRecords) error {
	if from.GetState().GetChanges() != d.updated.State.Changes {
		return errors.New("permissions were changed concurrently: retry the request")
	}
	sourceMode := min(from.GetState().GetRights(), kvdpb.AccessState_RIGHTS_ON)
	d.updated.State.Rights = max(d.updated.State.Rights, sourceMode)
	return d.adoptUsers(from)
}

// adoptUsers replaces all users, roles and tokens.
func (d *draft) adoptUsers(from *kvdpb.AccessRecords) error {
	// New users must not get an id from the backup, because restored tokens and leases refer to it.
	d.updated.State.LastUser = max(d.updated.State.LastUser, from.GetState().GetLastUser())
	d.mergeDeleted(from.GetState().GetDeleted())
	if err := cmp.Or(
		replaceRecords(d, d.updated.Roles(), from.GetRoles()),
		replaceRecords(d, d.updated.Users(), from.GetUsers()),
		replaceRecords(d, d.updated.Tokens(), from.GetTokens()),
	); err != nil {
		return err
	}

	// Decode the records once before they are written: a node that cannot read one does not start.
	var keys []string
	for _, w := range d.writes {
		if w.Value == nil {
			continue
		}
		if _, err := decodeRecord(w.Key, w.Value); err != nil {
			return fmt.Errorf("the backup of users and roles is corrupt: %w", err)
		}
		keys = append(keys, w.Key)
	}
	if err := d.updated.check(keys); err != nil {
		return fmt.Errorf("the backup of users and roles is corrupt: %w", err)
	}
	return nil
}

// replaceRecords replaces all records of one type, and adds the writes for those that differ.
func replaceRecords[T proto.Message](d *draft, previous, records []T) error {
	kept := make(map[string]bool, len(records))
	for _, record := range records {
		key := keyOf(record)
		if _, name := splitKey(key); name == "" || kept[key] {
			return fmt.Errorf("the backup of users and roles is corrupt: record %q is unnamed or a duplicate", key)
		}
		kept[key] = true

		if old, found := d.updated.get(key); found && proto.Equal(old, record) {
			continue
		}
		if err := d.put(record); err != nil {
			return err
		}
	}

	for _, record := range previous {
		if key := keyOf(record); !kept[key] {
			d.delete(key)
		}
	}
	return nil
}
