package access

import (
	"errors"
	"fmt"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// Backup returns the records in the form in which backups store them.
func (r Records) Backup() *kvdpb.AccessRecords {
	return &kvdpb.AccessRecords{State: r.State, Roles: r.Roles, Users: r.Users, Tokens: r.Tokens}
}

// restore adopts the records of a backup. It refuses if the cluster has users or roles already.
func (d *draft) restore(from *kvdpb.AccessRecords) error {
	if len(d.updated.Users)+len(d.updated.Roles) > 0 {
		return errors.New("the cluster already has users or roles, and a restore does not replace them")
	}
	d.updated.State.Rights, d.updated.State.Quotas = from.GetState().GetRights(), from.GetState().GetQuotas()
	// New users must not get an id from the backup, because restored tokens and leases refer to it.
	d.updated.State.LastUser = max(d.updated.State.LastUser, from.GetState().GetLastUser())
	for _, r := range from.Roles {
		if err := putRecord(d, roleKeyPrefix+r.Name, &d.updated.Roles, (*kvdpb.Role).GetName, r); err != nil {
			return err
		}
	}
	for _, u := range from.Users {
		if err := putRecord(d, userKeyPrefix+u.Name, &d.updated.Users, (*kvdpb.User).GetName, u); err != nil {
			return err
		}
	}
	for _, t := range from.Tokens {
		if err := putRecord(d, tokenKeyPrefix+t.Id, &d.updated.Tokens, (*kvdpb.Token).GetId, t); err != nil {
			return err
		}
	}
	// Decode the records once before they are written: a node that cannot read one does not start.
	var decoded Records
	for _, w := range d.writes {
		if err := decoded.add(w.Key, w.Value); err != nil {
			return fmt.Errorf("the backup of users and roles is corrupt: %w", err)
		}
	}
	decoded.State = d.updated.State
	if err := decoded.check(); err != nil {
		return fmt.Errorf("the backup of users and roles is corrupt: %w", err)
	}
	return nil
}
