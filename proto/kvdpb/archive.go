package kvdpb

import (
	"bytes"
	"strings"
)

// Archive notes with one of these prefixes describe a restore or a mirror rather than a backup archive.
const (
	// RestoreNotePrefix is the prefix of notes that a restore leaves in the restored cluster.
	RestoreNotePrefix = "restore of "
	// MirrorNotePrefix is the prefix of notes about clusters that follow this one. The name of the other cluster comes after it.
	MirrorNotePrefix = "mirror "
	// MirrorCursorKey, after the tag of an etcd, Consul or ZooKeeper keyspace, is the key of the record that tracks how far
	// the keyspace has been mirrored from another cluster. Its state becomes MirrorPromotedState when the cluster stops
	// following the source.
	MirrorCursorKey     = "amirror"
	MirrorPromotedState = "promoted"
	// LostWritesField appears in that record if the cluster took over from another one without its last writes.
	LostWritesField = `"lost_writes":true`
	// MainMirrorCursorKey is the same record for all other keys.
	MainMirrorCursorKey = "kvd/mirror"
)

// IsBackupNote reports whether the named note belongs to an archive.
func IsBackupNote(note string) bool {
	return !strings.HasPrefix(note, RestoreNotePrefix) && !strings.HasPrefix(note, MirrorNotePrefix)
}

// MovesMirrorCursor reports whether a transaction looks like a mirror write: it compares a cursor, and its last operation
// writes that cursor. This shape is the same in all releases.
func (x *TxnRequest) MovesMirrorCursor() bool {
	if len(x.Compares) != 1 || len(x.Then) == 0 {
		return false
	}
	key := x.Then[len(x.Then)-1].GetPut().GetKey()
	isCursor := string(key) == MainMirrorCursorKey || bytes.HasSuffix(key, []byte("}"+MirrorCursorKey))
	return isCursor && bytes.Equal(key, x.Compares[0].GetKey())
}

// AffectsUsers reports whether restoring the records can change who has access to a cluster. Quotas, keyspaces and the policy cannot.
func (x *AccessRecords) AffectsUsers() bool {
	hasRecords := len(x.GetUsers())+len(x.GetRoles())+len(x.GetTokens()) > 0
	return hasRecords || x.GetState().GetRights() != AccessState_RIGHTS_OFF || x.GetState().GetDeleted() != nil
}
