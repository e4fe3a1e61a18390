package kvdpb

import (
	"bytes"
	"strings"
)

// Some archive notes are not about archives of backups. Their names begin with one of these prefixes.
const (
	// RestoreNotePrefix is the prefix of notes that a restore leaves in the restored cluster.
	RestoreNotePrefix = "restore of "
	// MirrorNotePrefix is the prefix of notes about clusters that follow this one. The name of the other cluster comes after it.
	MirrorNotePrefix = "mirror "
	// MirrorCursorKey is the name of a record among the keys of etcd's, Consul's or ZooKeeper's clients, after their tag. It
	// shows how far these keys were copied from another cluster. Its state is MirrorPromotedState when the cluster no longer
	// follows the other one.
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

// MovesMirrorCursor reports whether a transaction has the form of a mirror's, which is the same in all releases: it compares
// a cursor and ends by writing it.
func (x *TxnRequest) MovesMirrorCursor() bool {
	if len(x.Compares) != 1 || len(x.Then) == 0 {
		return false
	}
	key := x.Then[len(x.Then)-1].GetPut().GetKey()
	isCursor := string(key) == MainMirrorCursorKey || bytes.HasSuffix(key, []byte("}"+MirrorCursorKey))
	return isCursor && bytes.Equal(key, x.Compares[0].GetKey())
}
