package access

import (
	"crypto/sha256"
	"crypto/subtle"
	"fmt"
	"math"
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// Anonymous is the user name of unauthenticated callers. It has no permissions unless an administrator adds a user with
// this name.
const Anonymous = "anonymous"

// Rules says what each user may do, at one revision of the meta shard. It is immutable, and safe for concurrent use.
type Rules struct {
	records   Records
	users     sync.Map // *User by name; filled on first use
	anonymous *User
	builtIn   map[string]*User // kvdpb.ConsulNodesUser and kvdpb.ZooKeeperNodesUser, which have no records
}

// NewRules returns the rules that the records define. Its cost does not depend on their number.
func NewRules(r Records) *Rules {
	rules := &Rules{records: r}

	rules.anonymous = rules.user(Anonymous)
	if rules.anonymous == nil || rules.anonymous.record.Disabled {
		rules.anonymous = &User{
			Name:        Anonymous,
			record:      new(kvdpb.User),
			permissions: compilePermissions(nil /* grants */, false /* readOnly */),
		}
	}

	rules.builtIn = make(map[string]*User)
	builtInUsers := []struct {
		name     string
		prefix   string
		id       uint64 // stored in leases, so it must never change
		readOnly bool
	}{
		{kvdpb.ConsulNodesUser, kvdpb.ConsulKeyPrefix, math.MaxUint64, r.State.GetReadOnly()},
		// ZooKeeper clients need a session even to read, and a session is a key.
		{kvdpb.ZooKeeperNodesUser, kvdpb.ZooKeeperKeyPrefix, math.MaxUint64 - 1, false},
	}
	for _, u := range builtInUsers {
		rules.builtIn[u.name] = &User{
			Name:   u.name,
			ID:     u.id,
			record: new(kvdpb.User),
			permissions: compilePermissions([]*kvdpb.Grant{
				{Kind: kvdpb.Grant_KIND_READ, Prefix: []byte(u.prefix)},
				{Kind: kvdpb.Grant_KIND_WRITE, Prefix: []byte(u.prefix)},
			}, u.readOnly),
		}
	}
	return rules
}

// user returns the user with a record of this name, or nil.
func (r *Rules) user(name string) *User {
	found, ok := r.users.Load(name)
	if !ok {
		record := r.records.user(name)
		if record == nil {
			return nil
		}
		found, _ = r.users.LoadOrStore(record.Name, &User{
			Name:        record.Name,
			ID:          record.Id,
			record:      record,
			permissions: r.records.compiled.permissionsOf(&r.records, record.Roles),
		})
	}
	u, _ := found.(*User)
	return u
}

// Records returns the records that the rules were made from.
func (r *Rules) Records() Records { return r.records }

// Revision returns the revision of the last change; 0 if nothing has ever been changed.
func (r *Rules) Revision() uint64 { return r.records.Revision }

// AuthMode returns whether nodes enforce permissions, only count violations, or ignore permissions.
func (r *Rules) AuthMode() kvdpb.AccessState_Rights { return r.records.State.GetRights() }

// ReadOnly reports whether only administrators may write and lock.
func (r *Rules) ReadOnly() bool { return r.records.State.GetReadOnly() }

// Demoted reports whether read-only mode applies to administrators, too.
func (r *Rules) Demoted() bool { return r.records.State.GetDemoted() }

// Standby reports whether the cluster follows another one, so that only mirrors may write.
func (r *Rules) Standby() bool { return r.records.State.GetStandby() }

// Syncing reports whether the cluster is a standby in the middle of a sync, so that only mirrors may read.
func (r *Rules) Syncing() bool { return r.records.State.GetSync().GetRunning() }

// AwaitingRestore reports whether only a restore may access data.
func (r *Rules) AwaitingRestore() bool { return r.records.State.GetAwaitingRestore() }

// UserName returns the name of the user with an ID, or "" if there is none.
func (r *Rules) UserName(id uint64) string {
	for name := range r.records.index.usersWithID(id) {
		return name
	}
	return ""
}

// TLS returns whether nodes still accept plaintext connections.
func (r *Rules) TLS() kvdpb.AccessState_TLS { return r.records.State.GetTls() }

// HasAdministrator reports whether there is an enabled user who may change the rules.
func (r *Rules) HasAdministrator() bool { return len(r.records.administrators()) > 0 }

// Anonymous returns the user for unauthenticated callers.
func (r *Rules) Anonymous() *User { return r.anonymous }

// UserByToken authenticates a token, and returns its user and its record. The error wraps ErrLogin.
func (r *Rules) UserByToken(text string, now time.Time) (*User, *kvdpb.Token, error) {
	id, err := parseToken(text)
	if err != nil {
		return nil, nil, err
	}

	t := r.records.token(id)
	hash := sha256.Sum256([]byte(text))
	if t == nil || subtle.ConstantTimeCompare(t.Hash, hash[:]) != 1 {
		return nil, nil, fmt.Errorf("%w: token %s is unknown: it was revoked, or belongs to another cluster", ErrLogin, id)
	}
	if expired(t, now) {
		expiry := time.UnixMilli(int64(t.EndsMs)).UTC()
		return nil, nil, fmt.Errorf("%w: token %s expired on %s", ErrLogin, id, expiry.Format(time.DateTime))
	}

	u := r.user(t.User)
	if u == nil || u.ID != t.UserId {
		return nil, nil, fmt.Errorf("%w: the owner of token %s was deleted", ErrLogin, id)
	}
	u, err = u.requireEnabled()
	return u, t, err
}

// UserByCertificate returns the user identified by a certificate that was issued at the given time. The error wraps
// ErrLogin.
func (r *Rules) UserByCertificate(identity secure.Identity, issued time.Time) (*User, error) {
	u := r.user(identity.User)
	for _, name := range identity.Names {
		for owner := range r.records.index.find(userCertificate, name) {
			if u != nil && u.Name != owner {
				return nil, fmt.Errorf("%w: the certificate of %v is valid for two users, %s and %s: remove the certificate name from one of them",
					ErrLogin, identity, u.Name, owner)
			}
			u = r.user(owner)
		}
	}

	switch {
	case u == nil || u.Name == Anonymous:
		return nil, fmt.Errorf("%w: there is no user for the certificate of %v", ErrLogin, identity)
	case issued.UnixMilli() < int64(u.record.CertificatesSinceMs):
		return nil, fmt.Errorf("%w: certificates issued to %s before %s are no longer accepted: issue a new one", ErrLogin, u.Name,
			time.UnixMilli(int64(u.record.CertificatesSinceMs)).UTC().Format(time.DateTime))
	}
	return u.requireEnabled()
}

// UserByName returns the user with this name without any proof of identity, as for calls that a trusted node forwards
// for its user. The error wraps ErrLogin.
func (r *Rules) UserByName(name string) (*User, error) {
	if name == Anonymous {
		return r.anonymous, nil
	}
	if u := r.builtIn[name]; u != nil {
		return u, nil
	}
	u := r.user(name)
	if u == nil {
		return nil, fmt.Errorf("%w: there is no user %q", ErrLogin, name)
	}
	return u.requireEnabled()
}
