package access

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"iter"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

const (
	// KeyPrefix is the key prefix of all access records in the meta shard.
	KeyPrefix = "sec/"
	// StateKey is the key of the AccessState. Every change writes this record, so its revision is the rules' revision.
	StateKey = KeyPrefix + "state"

	roleKeyPrefix  = KeyPrefix + "role/"
	userKeyPrefix  = KeyPrefix + "user/"
	tokenKeyPrefix = KeyPrefix + "token/"
)

// Records are the meta shard records from which Rules are built. They must not be modified.
type Records struct {
	Revision uint64 // revision of the last change; 0 if there are no records
	State    *kvdpb.AccessState
	Roles    []*kvdpb.Role  // sorted by name
	Users    []*kvdpb.User  // sorted by name
	Tokens   []*kvdpb.Token // sorted by id
}

// DecodeRecords decodes all keys that begin with KeyPrefix, given with their values in any order. revision is the
// revision of StateKey. The error names the corrupt record.
func DecodeRecords(revision uint64, pairs iter.Seq2[string, []byte]) (Records, error) {
	var r Records
	for key, value := range pairs {
		r.Revision = revision
		if err := r.add(key, value); err != nil {
			return Records{}, fmt.Errorf("meta shard record %q is corrupt: %w", key, err)
		}
	}

	sortBy(r.Roles, (*kvdpb.Role).GetName)
	sortBy(r.Users, (*kvdpb.User).GetName)
	sortBy(r.Tokens, (*kvdpb.Token).GetId)
	return r, r.check()
}

func sortBy[T any](list []T, name func(T) string) {
	slices.SortFunc(list, func(a, b T) int { return strings.Compare(name(a), name(b)) })
}

// add decodes one record.
func (r *Records) add(key string, value []byte) error {
	prefix, name := key, ""
	if i := strings.LastIndexByte(key, '/'); i >= len(KeyPrefix) {
		prefix, name = key[:i+1], key[i+1:]
	}

	switch prefix {
	case StateKey:
		r.State = new(kvdpb.AccessState)
		return proto.Unmarshal(value, r.State)
	case roleKeyPrefix:
		role := new(kvdpb.Role)
		r.Roles = append(r.Roles, role)
		return decode(value, role, name, role.GetName)
	case userKeyPrefix:
		u := new(kvdpb.User)
		r.Users = append(r.Users, u)
		return decode(value, u, name, u.GetName)
	case tokenKeyPrefix:
		t := new(kvdpb.Token)
		r.Tokens = append(r.Tokens, t)
		return decode(value, t, name, t.GetId)
	}
	return errors.New("this release does not support this record type")
}

// decode unmarshals a record, and checks that its name matches its key.
func decode(value []byte, record proto.Message, nameInKey string, name func() string) error {
	if err := proto.Unmarshal(value, record); err != nil {
		return err
	}
	if nameInKey == "" || name() != nameInKey {
		return errors.New("the name in the record differs from the one in its key")
	}
	return nil
}

// check returns an error if records are missing or contradict each other.
func (r *Records) check() error {
	if r.State == nil && len(r.Roles)+len(r.Users)+len(r.Tokens) > 0 {
		return fmt.Errorf("meta shard record %q is missing", StateKey)
	}

	ids := make(map[uint64]bool, len(r.Users))
	for _, u := range r.Users {
		inRange := u.Id > 0 && u.Id <= r.State.LastUser
		if !inRange || ids[u.Id] {
			return fmt.Errorf("meta shard record %q is corrupt: user ID %d is invalid or a duplicate", userKeyPrefix+u.Name, u.Id)
		}
		ids[u.Id] = true
	}

	for _, t := range r.Tokens {
		if len(t.Hash) != sha256.Size {
			return fmt.Errorf("meta shard record %q is corrupt: it has no hash", tokenKeyPrefix+t.Id)
		}
	}
	return checkQuotas(r.State.GetQuotas())
}
