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

	d := &draft{now: now, updated: current.clone()}
	d.updated.State = state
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

// draft collects what a change does. updated is a clone that shares its records with the current ones. So a record is
// replaced by a modified copy, never modified in place.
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
		// A standby would then serve the keys of its source without credentials.
		disables := d.updated.State.Rights == kvdpb.AccessState_RIGHTS_ON && change.Rights != kvdpb.AccessState_RIGHTS_ON
		if d.updated.State.ReadOnly && disables {
			return errors.New("authentication cannot be disabled while the cluster is read-only: run `kvctl auth read-only off` first")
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
		d.setReadOnly(change.ReadOnly, false /* demote */)
		return nil
	case *kvdpb.AccessChange_Demote:
		d.setReadOnly(change.Demote, change.Demote)
		return nil
	case *kvdpb.AccessChange_Standby:
		d.setReadOnly(change.Standby, false /* demote */)
		d.updated.State.Standby = change.Standby
		d.updated.State.UsersRestored = false // the mirror brings the keys
		return nil
	case *kvdpb.AccessChange_Sync:
		d.setSync(change.Sync)
		return nil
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

// setReadOnly sets the mode. A cluster remains demoted, or a standby, until it becomes writable.
func (d *draft) setReadOnly(readOnly, demote bool) {
	state := d.updated.State
	state.ReadOnly = readOnly
	state.Demoted = readOnly && (state.Demoted || demote)
	if !readOnly {
		state.Standby = false
		state.Sync = nil
		state.Switchover = nil
	}

	// The abort of a switchover must not undo this change.
	if s := state.Switchover; s != nil {
		s.WasReadOnly = true
		s.WasDemoted = s.WasDemoted || demote
	}
}

// setSync starts or ends the sync of a standby. It ignores the delayed request of a mirror that has been replaced or promoted.
func (d *draft) setSync(sync *kvdpb.StandbySync) {
	state := d.updated.State
	known := state.Sync.GetCursorRevision()
	isLatest := sync.GetCursorRevision() > known || (sync.GetCursorRevision() == known && !sync.GetRunning())
	if state.Standby && isLatest {
		state.Sync = sync
	}
}

// check rejects a change that exceeds a limit, or that leaves no administrator while authentication is enabled.
func (d *draft) check(before Records) error {
	lists := []struct {
		name  string
		count int
		limit int
	}{
		{"roles", d.updated.roles.Len(), MaxRoles},
		{"users", d.updated.users.Len(), MaxUsers},
		{"tokens", d.updated.tokens.Len(), MaxTokens},
	}
	for _, list := range lists {
		if list.count > list.limit {
			return fmt.Errorf("the limit of %d %s has been reached: delete some that are no longer needed", list.limit, list.name)
		}
	}

	if size := d.updated.bytes; size > MaxTotalBytes && size > before.bytes {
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

// administrators returns the sorted names of all enabled users who have a role with the grant admin.
func (r *Records) administrators() []string {
	var names []string
	for _, role := range slices.AppendSeq([]string{"admin"}, r.index.find(adminRole, "")) {
		for name := range r.index.find(userRole, role) {
			if name != Anonymous && !r.user(name).Disabled {
				names = append(names, name)
			}
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// adminHasToken reports whether an administrator can log in with a token.
func (r *Records) adminHasToken(now time.Time) bool {
	for _, name := range r.administrators() {
		for id := range r.index.find(tokenUser, name) {
			if !expired(r.token(id), now) {
				return true
			}
		}
	}
	return false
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

// put adds or replaces a role, user or token.
func (d *draft) put(record proto.Message) error {
	key := keyOf(record)
	value, err := encode(key, record)
	if err != nil {
		return err
	}
	d.updated.put(record)
	d.writes = append(d.writes, RecordWrite{key, value})
	return nil
}

// delete deletes a role, user or token.
func (d *draft) delete(key string) {
	d.updated.delete(key)
	d.writes = append(d.writes, RecordWrite{Key: key})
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
