package access

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/internal/shell"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

const (
	MaxTokens = 65_536
	MaxUsers  = 4096
	MaxRoles  = 4096
	// MaxRecordBytes is the limit for a single record. It is half of the store's value limit of 1 MiB.
	MaxRecordBytes = 512 << 10
	// MaxTotalBytes is the limit for all records together, so that one message between nodes can hold them.
	MaxTotalBytes = 12 << 20
	// MaxNoteBytes is the limit for the note of a token.
	MaxNoteBytes = 256
	// maxRecentChanges is how many ids of changes the state record keeps, to detect retries.
	maxRecentChanges = 64
)

// RecordWrite writes a record of the meta shard, or deletes it if Value is nil.
type RecordWrite struct {
	Key   string
	Value []byte
}

// PrepareChange validates a change to the given records, and returns the writes that apply it, starting with StateKey.
// notes are hints for the operator. There are no writes if the change is a retry that has already been applied.
func PrepareChange(current Records, change *kvdpb.AccessChange, now time.Time) (writes []RecordWrite, notes []string, err error) {
	state := new(kvdpb.AccessState)
	if current.State != nil {
		state = proto.CloneOf(current.State)
	}
	if change.Id != 0 && slices.Contains(state.Recent, change.Id) {
		return nil, nil, nil
	}

	d := &draft{now: now, updated: Records{
		State:  state,
		Roles:  slices.Clone(current.Roles),
		Users:  slices.Clone(current.Users),
		Tokens: slices.Clone(current.Tokens),
	}}
	if err := d.apply(change); err != nil {
		return nil, nil, err
	}
	if err := d.check(current); err != nil {
		return nil, nil, err
	}

	authEnabled := d.updated.State.Rights == kvdpb.AccessState_RIGHTS_ON
	if authEnabled && current.adminHasToken(now) && !d.updated.adminHasToken(now) {
		command := shell.Command("kvctl token add", d.updated.administrators()[0])
		d.notes = append(d.notes, "no administrator has a valid token left. To change permissions, use an administrator's certificate "+
			"or the admin socket in a node's data directory. Run `"+command+"` to create a token")
	}

	state.Changes++
	if change.Id != 0 {
		state.Recent = append(state.Recent, change.Id)
		state.Recent = state.Recent[max(0, len(state.Recent)-maxRecentChanges):]
	}
	value, err := encode(StateKey, state)
	writes = append([]RecordWrite{{Key: StateKey, Value: value}}, d.writes...)
	return writes, d.notes, err
}

// draft collects what a change does. The lists in updated are copies, but share their elements with the current
// records. So an element is replaced by a modified copy, never modified in place.
type draft struct {
	updated Records
	now     time.Time
	writes  []RecordWrite // excludes the write to StateKey
	notes   []string
}

func (d *draft) apply(c *kvdpb.AccessChange) error {
	switch change := c.What.(type) {
	case *kvdpb.AccessChange_Role:
		return d.changeRole(change.Role)
	case *kvdpb.AccessChange_DeleteRole:
		return d.deleteRole(change.DeleteRole)
	case *kvdpb.AccessChange_User:
		return d.changeUser(change.User)
	case *kvdpb.AccessChange_DeleteUser:
		return d.deleteUser(change.DeleteUser)
	case *kvdpb.AccessChange_AddToken:
		return d.addToken(change.AddToken.GetUser(), change.AddToken)
	case *kvdpb.AccessChange_RevokeToken:
		return d.revokeToken(change.RevokeToken)

	case *kvdpb.AccessChange_Rights:
		if kvdpb.AccessState_Rights_name[int32(change.Rights)] == "" {
			return fmt.Errorf("this release does not support authentication mode %d", change.Rights)
		}
		if d.updated.State.ReadOnly && change.Rights != kvdpb.AccessState_RIGHTS_ON {
			return errors.New("the cluster is read-only, which requires authentication: run `kvctl auth read-only off` first")
		}
		d.updated.State.Rights = change.Rights
		return nil

	case *kvdpb.AccessChange_Tls:
		if kvdpb.AccessState_TLS_name[int32(change.Tls)] == "" {
			return fmt.Errorf("this release does not support TLS mode %d", change.Tls)
		}
		d.updated.State.Tls = change.Tls
		return nil

	case *kvdpb.AccessChange_ReadOnly:
		return d.setReadOnly(change.ReadOnly, false /* demote */)
	case *kvdpb.AccessChange_Demote:
		return d.setReadOnly(change.Demote, change.Demote)
	case *kvdpb.AccessChange_Switchover:
		return d.changeSwitchover(change.Switchover)

	case *kvdpb.AccessChange_Replace:
		return d.replace(change.Replace)
	case *kvdpb.AccessChange_Restore:
		return d.restore(change.Restore)

	case *kvdpb.AccessChange_CompleteRestore:
		if change.CompleteRestore {
			d.updated.State.AwaitingRestore = false
			d.updated.State.UsersRestored = false
		}
		return nil

	case *kvdpb.AccessChange_Quota:
		return d.changeQuota(change.Quota)
	default:
		return errors.New("the change is empty, or requires a newer release than this node runs")
	}
}

// setReadOnly sets the mode. A demotion lasts until the cluster becomes writable.
func (d *draft) setReadOnly(readOnly, demote bool) error {
	state := d.updated.State
	if readOnly && state.Rights != kvdpb.AccessState_RIGHTS_ON {
		return errors.New("read-only mode requires authentication to be enabled: see `kvctl auth`")
	}

	state.ReadOnly = readOnly
	state.Demoted = readOnly && (state.Demoted || demote)
	if !readOnly {
		state.Switchover = nil
	}

	// The abort of a switchover must not undo this change.
	if s := state.Switchover; s != nil {
		s.WasReadOnly = true
		s.WasDemoted = s.WasDemoted || demote
	}
	return nil
}

// check rejects a change that exceeds a limit, or that leaves no administrator while authentication is enabled.
func (d *draft) check(before Records) error {
	lists := []struct {
		name  string
		count int
		limit int
	}{
		{"roles", len(d.updated.Roles), MaxRoles},
		{"users", len(d.updated.Users), MaxUsers},
		{"tokens", len(d.updated.Tokens), MaxTokens},
	}
	for _, list := range lists {
		if list.count > list.limit {
			return fmt.Errorf("the limit of %d %s has been reached: delete some that are no longer needed", list.limit, list.name)
		}
	}

	if size := d.updated.size(); size > MaxTotalBytes && size > before.size() {
		return fmt.Errorf("roles, users and tokens would total %d bytes, more than the limit of %d: delete some that are no longer needed",
			size, MaxTotalBytes)
	}

	if d.updated.State.Rights != kvdpb.AccessState_RIGHTS_ON || len(d.updated.administrators()) > 0 {
		return nil
	}
	if admins := before.administrators(); len(admins) > 0 {
		return fmt.Errorf("%s is the last administrator, and authentication is enabled: make another user an administrator first",
			admins[0])
	}
	if before.State.GetRights() != kvdpb.AccessState_RIGHTS_ON {
		return errors.New("there is no administrator, so authentication could never be disabled again: create one with `kvctl user add " +
			"NAME --role admin --token`")
	}
	return nil
}

// administrators returns the names of all enabled users who have a role with the grant admin.
func (r Records) administrators() []string {
	adminRoles := map[string]bool{"admin": true}
	for _, role := range r.Roles {
		if slices.ContainsFunc(role.Grants, func(g *kvdpb.Grant) bool { return g.Kind == kvdpb.Grant_KIND_ADMIN }) {
			adminRoles[role.Name] = true
		}
	}

	var names []string
	for _, u := range r.Users {
		if u.Disabled || u.Name == Anonymous {
			continue
		}
		if slices.ContainsFunc(u.Roles, func(role string) bool { return adminRoles[role] }) {
			names = append(names, u.Name)
		}
	}
	return names
}

// adminHasToken reports whether an administrator can log in with a token.
func (r Records) adminHasToken(now time.Time) bool {
	admins := r.administrators()
	return slices.ContainsFunc(r.Tokens, func(t *kvdpb.Token) bool {
		return !expired(t, now) && slices.Contains(admins, t.User)
	})
}

// size returns the encoded size of all records but State, in bytes.
func (r Records) size() (n int) {
	for _, record := range r.Roles {
		n += proto.Size(record)
	}
	for _, record := range r.Users {
		n += proto.Size(record)
	}
	for _, record := range r.Tokens {
		n += proto.Size(record)
	}
	return n
}

func encode(key string, r proto.Message) ([]byte, error) {
	if size := proto.Size(r); size > MaxRecordBytes {
		return nil, fmt.Errorf("the record for %s would be %d bytes, more than the limit of %d: split it into several",
			strings.ReplaceAll(strings.TrimPrefix(key, KeyPrefix), "/", " "), size, MaxRecordBytes)
	}
	value, err := proto.Marshal(r)
	if err != nil {
		return nil, fmt.Errorf("encode %s: %w", key, err)
	}
	return value, nil
}

// putRecord inserts a record into its sorted list, or replaces the one with the same name, and adds the write.
func putRecord[T proto.Message](d *draft, key string, list *[]T, name func(T) string, r T) error {
	value, err := encode(key, r)
	if err != nil {
		return err
	}

	i, found := search(*list, name, name(r))
	if found {
		(*list)[i] = r
	} else {
		*list = slices.Insert(*list, i, r)
	}
	d.writes = append(d.writes, RecordWrite{key, value})
	return nil
}

// search returns the index of the record with the given name in a sorted list, or where it would be inserted.
func search[T any](list []T, name func(T) string, want string) (i int, found bool) {
	return slices.BinarySearchFunc(list, want, func(r T, want string) int { return strings.Compare(name(r), want) })
}

// findByName returns the record with the given name from a sorted list, or nil.
func findByName[T any](list []*T, name func(*T) string, want string) *T {
	if i, ok := search(list, name, want); ok {
		return list[i]
	}
	return nil
}

// listNames joins up to five names for an error message, followed by the number of omitted ones.
func listNames(names []string) string {
	const limit = 5
	n := len(names)
	switch {
	case n == 0:
		return "none"
	case n > limit:
		return fmt.Sprintf("%s and %d more", strings.Join(names[:limit], ", "), n-limit)
	default:
		return strings.Join(names, ", ")
	}
}
