package access

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"iter"
	"slices"
	"strings"

	"github.com/tidwall/btree"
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

// Records are the meta shard records from which Rules are built. They must not be modified. The zero value has no records.
//
// Successive revisions share all that has not changed, in copy-on-write B-trees. So a change takes time in proportion to
// the records that it writes.
type Records struct {
	Revision uint64 // revision of the last change; 0 if there are no records
	State    *kvdpb.AccessState

	roles  btree.Map[string, *kvdpb.Role]  // by name
	users  btree.Map[string, *kvdpb.User]  // by name
	tokens btree.Map[string, *kvdpb.Token] // by id
	index  index
	bytes  int // encoded size of all records but State

	recent   []recentChange // oldest first; see peers.go
	compiled *compiledRoles // shared with the other revisions; nil if there are no records
}

// NewRecords returns the given records, which it does not validate.
func NewRecords(revision uint64, from *kvdpb.AccessRecords) Records {
	r := Records{Revision: revision, State: from.GetState()}.clone()
	r.putAll(from.GetRoles(), from.GetUsers(), from.GetTokens())
	return r
}

// DecodeRecords decodes all keys that begin with KeyPrefix, given with their values in any order. revision is the
// revision of StateKey. The error names the corrupt record.
func DecodeRecords(revision uint64, pairs iter.Seq2[string, []byte]) (Records, error) {
	var writes []RecordWrite
	for key, value := range pairs {
		if value == nil {
			value = []byte{}
		}
		writes = append(writes, RecordWrite{Key: key, Value: value})
	}

	if len(writes) == 0 {
		return Records{}, nil
	}
	return Records{}.Apply(revision, writes)
}

// Apply returns the records after the writes of the change at revision. The error names the corrupt record.
func (r Records) Apply(revision uint64, writes []RecordWrite) (Records, error) {
	next := r.clone()
	keys := make([]string, len(writes))
	for i, w := range writes {
		keys[i] = w.Key
		if w.Value == nil {
			next.delete(w.Key)
			continue
		}

		record, err := decodeRecord(w.Key, w.Value)
		if err != nil {
			return Records{}, fmt.Errorf("meta shard record %q is corrupt: %w", w.Key, err)
		}
		next.put(record)
	}

	if err := next.check(keys); err != nil {
		return Records{}, err
	}
	next.advance(revision, keys)
	return next, nil
}

// clone returns a copy that put and delete may modify. Map.Copy writes to its receiver, so r must be passed by value.
func (r Records) clone() Records {
	r.roles = *r.roles.Copy()
	r.users = *r.users.Copy()
	r.tokens = *r.tokens.Copy()
	r.index.entries = *r.index.entries.Copy()
	return r
}

// Roles returns all roles, sorted by name.
func (r Records) Roles() []*kvdpb.Role { return r.roles.Values() }

// Users returns all users, sorted by name.
func (r Records) Users() []*kvdpb.User { return r.users.Values() }

// Tokens returns all tokens, sorted by id.
func (r Records) Tokens() []*kvdpb.Token { return r.tokens.Values() }

func (r *Records) role(name string) *kvdpb.Role {
	role, _ := r.roles.Get(name)
	return role
}

func (r *Records) user(name string) *kvdpb.User {
	user, _ := r.users.Get(name)
	return user
}

func (r *Records) token(id string) *kvdpb.Token {
	token, _ := r.tokens.Get(id)
	return token
}

// get returns the role, user or token with the given key.
func (r *Records) get(key string) (record proto.Message, found bool) {
	switch prefix, name := splitKey(key); prefix {
	case roleKeyPrefix:
		return r.roles.Get(name)
	case userKeyPrefix:
		return r.users.Get(name)
	case tokenKeyPrefix:
		return r.tokens.Get(name)
	}
	return nil, false
}

// put adds or replaces a record.
func (r *Records) put(record proto.Message) {
	if r.compiled == nil {
		r.compiled = new(compiledRoles)
	}

	r.delete(keyOf(record))
	switch record := record.(type) {
	case *kvdpb.AccessState:
		r.State = record
		return
	case *kvdpb.Role:
		r.roles.Set(record.GetName(), record)
	case *kvdpb.User:
		r.users.Set(record.GetName(), record)
	case *kvdpb.Token:
		r.tokens.Set(record.GetId(), record)
	}
	r.index.add(record)
	r.bytes += proto.Size(record)
}

func (r *Records) putAll(roles []*kvdpb.Role, users []*kvdpb.User, tokens []*kvdpb.Token) {
	for _, role := range roles {
		r.put(role)
	}
	for _, user := range users {
		r.put(user)
	}
	for _, token := range tokens {
		r.put(token)
	}
}

// delete deletes the role, user or token with the given key, if it exists.
func (r *Records) delete(key string) {
	old, found := r.get(key)
	if !found {
		return
	}

	switch prefix, name := splitKey(key); prefix {
	case roleKeyPrefix:
		r.roles.Delete(name)
	case userKeyPrefix:
		r.users.Delete(name)
	case tokenKeyPrefix:
		r.tokens.Delete(name)
	}
	r.index.remove(old)
	r.bytes -= proto.Size(old)
}

// keyOf returns the key of a record in the meta shard.
func keyOf(record proto.Message) string {
	switch record := record.(type) {
	case *kvdpb.Role:
		return roleKeyPrefix + record.GetName()
	case *kvdpb.User:
		return userKeyPrefix + record.GetName()
	case *kvdpb.Token:
		return tokenKeyPrefix + record.GetId()
	}
	return StateKey
}

// splitKey returns the prefix that stands for the type of a record, and its name. The prefix of the state is StateKey.
func splitKey(key string) (prefix, name string) {
	for _, prefix := range []string{roleKeyPrefix, userKeyPrefix, tokenKeyPrefix} {
		if name, ok := strings.CutPrefix(key, prefix); ok {
			return prefix, name
		}
	}
	return key, ""
}

// decodeRecord unmarshals a record, and checks that its name matches its key.
func decodeRecord(key string, value []byte) (proto.Message, error) {
	var record proto.Message
	prefix, name := splitKey(key)
	switch {
	case strings.Contains(name, "/"):
	case prefix == StateKey:
		record = new(kvdpb.AccessState)
	case prefix == roleKeyPrefix:
		record = new(kvdpb.Role)
	case prefix == userKeyPrefix:
		record = new(kvdpb.User)
	case prefix == tokenKeyPrefix:
		record = new(kvdpb.Token)
	}
	if record == nil {
		return nil, errors.New("this release does not support this record type")
	}

	if err := proto.Unmarshal(value, record); err != nil {
		return nil, err
	}
	unnamed := name == "" && key != StateKey
	if unnamed || keyOf(record) != key {
		return nil, errors.New("the name in the record differs from the one in its key")
	}
	return record, nil
}

// check returns an error if the state is missing or invalid, or if one of the records with the given keys is invalid.
func (r *Records) check(keys []string) error {
	if r.State == nil && r.roles.Len()+r.users.Len()+r.tokens.Len() > 0 {
		return fmt.Errorf("meta shard record %q is missing", StateKey)
	}

	for _, key := range keys {
		record, found := r.get(key)
		if !found {
			continue
		}
		switch record := record.(type) {
		case *kvdpb.User:
			id := record.GetId()
			inRange := id > 0 && id <= r.State.LastUser
			if !inRange || len(slices.Collect(r.index.usersWithID(id))) > 1 {
				return fmt.Errorf("meta shard record %q is corrupt: user ID %d is invalid or a duplicate", key, id)
			}
		case *kvdpb.Token:
			if len(record.GetHash()) != sha256.Size {
				return fmt.Errorf("meta shard record %q is corrupt: it has no hash", key)
			}
		}
	}
	return checkQuotas(r.State.GetQuotas())
}
