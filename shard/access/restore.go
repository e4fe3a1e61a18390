package access

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// Backup returns the records in the form in which backups store them.
func (r Records) Backup() *kvdpb.AccessRecords {
	state := r.State
	if state.GetDemoted() { // a restore ignores the field, and earlier releases would reject it
		state = proto.CloneOf(state)
		state.Demoted = false
	}
	return &kvdpb.AccessRecords{State: state, Roles: r.Roles, Users: r.Users, Tokens: r.Tokens}
}

// restore adopts the records of a backup. It refuses if the cluster has users or roles already.
func (d *draft) restore(from *kvdpb.AccessRecords) error {
	if len(d.updated.Users)+len(d.updated.Roles) > 0 {
		return errors.New("the cluster already has users or roles, and a restore does not replace them")
	}
	d.updated.State.Rights, d.updated.State.Quotas = from.GetState().GetRights(), from.GetState().GetQuotas()
	return d.adoptUsers(from)
}

// replace adopts the users, roles and tokens of a mirror's source. It never weakens the authentication mode, on which the
// standby's read-only mode depends.
func (d *draft) replace(from *kvdpb.AccessRecords) error {
	if from.GetState().GetChanges() != d.updated.State.Changes {
		return errors.New("permissions were changed concurrently: retry the request")
	}
	d.updated.State.Rights = max(d.updated.State.Rights, min(from.GetState().GetRights(), kvdpb.AccessState_RIGHTS_ON))
	return d.adoptUsers(from)
}

// adoptUsers replaces all users, roles and tokens.
func (d *draft) adoptUsers(from *kvdpb.AccessRecords) error {
	// New users must not get an id from the backup, because restored tokens and leases refer to it.
	d.updated.State.LastUser = max(d.updated.State.LastUser, from.GetState().GetLastUser())
	if err := cmp.Or(
		replaceRecords(d, roleKeyPrefix, &d.updated.Roles, (*kvdpb.Role).GetName, from.GetRoles()),
		replaceRecords(d, userKeyPrefix, &d.updated.Users, (*kvdpb.User).GetName, from.GetUsers()),
		replaceRecords(d, tokenKeyPrefix, &d.updated.Tokens, (*kvdpb.Token).GetId, from.GetTokens()),
	); err != nil {
		return err
	}

	// Decode the records once before they are written: a node that cannot read one does not start.
	var decoded Records
	for _, w := range d.writes {
		if w.Value == nil {
			continue
		}
		if err := decoded.add(w.Key, w.Value); err != nil {
			return fmt.Errorf("the backup of users and roles is corrupt: %w", err)
		}
	}
	if err := d.updated.check(); err != nil {
		return fmt.Errorf("the backup of users and roles is corrupt: %w", err)
	}
	return nil
}

// replaceRecords replaces a sorted list of records, and adds the writes for those that differ.
func replaceRecords[T proto.Message](d *draft, keyPrefix string, list *[]T, name func(T) string, records []T) error {
	previous := *list
	*list = slices.Clone(records)
	sortBy(*list, name)

	for i, record := range *list {
		key := keyPrefix + name(record)
		if name(record) == "" || (i > 0 && name((*list)[i-1]) == name(record)) {
			return fmt.Errorf("the backup of users and roles is corrupt: record %q is unnamed or a duplicate", key)
		}
		if k, found := search(previous, name, name(record)); found && proto.Equal(previous[k], record) {
			continue
		}
		if err := putRecord(d, key, list, name, record); err != nil {
			return err
		}
	}

	for _, record := range previous {
		if _, found := search(*list, name, name(record)); !found {
			d.writes = append(d.writes, RecordWrite{Key: keyPrefix + name(record)})
		}
	}
	return nil
}
