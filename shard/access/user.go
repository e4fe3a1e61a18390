package access

import (
	"bytes"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/internal/shell"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// User is a user with its permissions. It is immutable.
type User struct {
	Name        string
	ID          uint64 // 0 for Anonymous while it has no record
	record      *kvdpb.User
	permissions *permissions // shared by all users with the same roles
}

// requireEnabled returns the user, or an error if it is disabled.
func (u *User) requireEnabled() (*User, error) {
	if u.record.Disabled {
		return nil, fmt.Errorf("%w: user %s is disabled", ErrLogin, u.Name)
	}
	return u, nil
}

// Roles returns the names of the user's roles.
func (u *User) Roles() []string { return u.record.Roles }

// Grants returns the grants of all the user's roles. It must not be modified.
func (u *User) Grants() []*kvdpb.Grant { return u.permissions.grants }

// HasClusterGrant reports whether the user may view, operate, administrate or back up the cluster.
func (u *User) HasClusterGrant(kind kvdpb.Grant_Kind) bool {
	return uint(kind) < uint(len(u.permissions.clusterGrants)) && u.permissions.clusterGrants[kind]
}

// MayAccess reports whether the user may read, write, create or lock a key. It allocates only for the keys of queues.
func (u *User) MayAccess(kind kvdpb.Grant_Kind, key []byte) bool {
	return u.permissions.keysFor(kind).covers(key) || u.permissions.queueGrantsCover(kind, key)
}

// MayAccessRange reports whether the user may read or write every key in [start, end). An empty end means no upper bound.
// A grant on a queue does not suffice for more than one key, because the range may contain other queues.
func (u *User) MayAccessRange(kind kvdpb.Grant_Kind, start, end []byte) bool {
	isOneKey := len(end) == len(start)+1 && end[len(start)] == 0 && bytes.HasPrefix(end, start)
	if isOneKey {
		return u.MayAccess(kind, start)
	}
	return u.permissions.keysFor(kind).coversRange(start, end)
}

// MayUseLeases reports whether the user may hold leases, which requires a grant to write or lock some key. Read-only mode
// does not affect it, so that applications keep their leases during maintenance.
func (u *User) MayUseLeases() bool { return u.permissions.writesOrLocks }

// IsAudited reports whether all of the user's requests for a key must be audited. That takes an explicit audit grant,
// which administrators do not have by default. It does not allocate.
func (u *User) IsAudited(key []byte) bool {
	return u.permissions.keysFor(kvdpb.Grant_KIND_AUDIT).covers(key)
}

// IsAnyAudited reports whether IsAudited holds for any key in [start, end). An empty end means no upper bound.
func (u *User) IsAnyAudited(start, end []byte) bool {
	return u.permissions.keysFor(kvdpb.Grant_KIND_AUDIT).overlaps(start, end)
}

// DescribeGrants lists the user's grants of a kind for an error message about a denied range, such as "read on shop/,
// =stock/open". Grants that overlap the range come first.
func (u *User) DescribeGrants(kind kvdpb.Grant_Kind, start, end []byte) string {
	return u.permissions.describe(kind, start, end)
}

func (d *draft) changeUser(change *kvdpb.UserChange) error {
	user, err := d.findOrCreateUser(change)
	if err != nil {
		return err
	}

	for _, role := range change.RemoveRoles {
		i := slices.Index(user.Roles, role)
		if i < 0 {
			return fmt.Errorf("user %s has no role %.100q: the roles are %s", user.Name, role, listNames(user.Roles))
		}
		user.Roles = slices.Delete(user.Roles, i, i+1)
	}
	for _, role := range change.AddRoles {
		if !d.roleExists(role) {
			return errNoRole(role)
		}
		if !slices.Contains(user.Roles, role) {
			user.Roles = append(user.Roles, role)
		}
	}

	if change.RefuseOldCertificates {
		user.CertificatesSinceMs = d.rejectIssuedSoFar(user)
	}
	if err := d.changeCertificateNames(user, change); err != nil {
		return err
	}
	if change.Create {
		rejectDeleted(user, d.updated.State.Deleted, certificateNames(user))
	}
	if change.Disabled != nil {
		user.Disabled = *change.Disabled
	}

	if user.Name == Anonymous && len(user.Roles) > 0 && !user.Disabled {
		d.notes = append(d.notes, "anyone who can connect to a node now has the permissions of user "+Anonymous+", without authenticating")
	}

	if err := d.put(user); err != nil {
		return err
	}
	if change.Token == nil {
		return nil
	}
	return d.addToken(user.Name, change.Token)
}

// findOrCreateUser returns a record that may be modified: a copy of the user's record, or a new one if the change
// creates the user.
func (d *draft) findOrCreateUser(c *kvdpb.UserChange) (*kvdpb.User, error) {
	if err := secure.CheckName(c.GetName()); err != nil {
		return nil, fmt.Errorf("user: %w", err)
	}

	old := d.updated.user(c.Name)
	switch {
	case old == nil && !c.Create:
		return nil, errNoUser(c.Name)
	case old == nil:
		if err := checkNewName(c.Name); err != nil {
			return nil, fmt.Errorf("user: %w", err)
		}
		d.updated.State.LastUser++ // ids are never reused, because tokens and leases refer to them
		return &kvdpb.User{Name: c.Name, Id: d.updated.State.LastUser}, nil
	case c.Create:
		return nil, fmt.Errorf("user %s already exists", c.Name)
	}
	return proto.CloneOf(old), nil
}

// changeCertificateNames adds and removes the names that map certificates from external CAs to the user.
func (d *draft) changeCertificateNames(u *kvdpb.User, c *kvdpb.UserChange) error {
	for _, name := range c.RemoveCertificates {
		i := slices.Index(u.Certificates, name)
		if i < 0 {
			return fmt.Errorf("user %s has no certificate name %.100q: the names are %s", u.Name, name, listNames(u.Certificates))
		}
		u.Certificates = slices.Delete(u.Certificates, i, i+1)
	}

	for _, name := range c.AddCertificates {
		if u.Name == Anonymous {
			return fmt.Errorf("user %s represents unauthenticated clients and cannot have a certificate", Anonymous)
		}
		if err := secure.CheckForeignName(name); err != nil {
			return err
		}
		for other := range d.updated.index.find(userCertificate, name) {
			if other != u.Name {
				return fmt.Errorf("certificate name %s is assigned to user %s: remove it from that user first", name, other)
			}
		}

		if slices.Contains(u.Certificates, name) {
			continue
		}
		// Rejecting older certificates could lock out a user who is in use, so that is left to the administrator.
		if !c.Create && u.CertificatesSinceMs < d.updated.State.Deleted.SinceMs(name) {
			return fmt.Errorf("certificate name %s may have belonged to a deleted user, whose certificates would become valid again: "+
				"give it to a new user, or first run `%s`", name, shell.Command("kvctl user revoke --old-certificates", u.Name))
		}
		u.Certificates = append(u.Certificates, name)
	}
	return nil
}

// deleteUser deletes a user and its tokens, and invalidates its certificates.
func (d *draft) deleteUser(name string) error {
	user := d.updated.user(name)
	if user == nil {
		return errNoUser(name)
	}

	d.recordDeletion(user)
	d.delete(userKeyPrefix + name)
	n := d.deleteTokens(d.updated.index.find(tokenUser, name))
	if n > 0 {
		d.notes = append(d.notes, fmt.Sprintf("tokens revoked for %s: %d", name, n))
	}
	return nil
}

func errNoUser(name string) error {
	return fmt.Errorf("there is no user %.100q: create it with `kvctl user add NAME`", name)
}
