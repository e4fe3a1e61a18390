package access

import (
	"encoding/binary"
	"iter"
	"slices"
	"strings"

	"github.com/tidwall/btree"
	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// index finds records by other fields than their names.
type index struct {
	entries btree.Map[string, string] // the values are names of records; see indexPrefixes
}

// indexKind says which field an entry of the index stands for.
type indexKind byte

const (
	adminRole indexKind = iota // has no value
	userID
	userRole
	userCertificate
	tokenUser
	tokenEnd // only for tokens that expire
)

// indexPrefix returns the common prefix of the entries with a value. Values of the same length are in ascending order.
func indexPrefix(kind indexKind, value string) string {
	return string([]byte{byte(kind)}) + indexNumber(uint64(len(value))) + value
}

// indexNumber encodes n so that the order of strings is the order of numbers.
func indexNumber(n uint64) string { return string(binary.BigEndian.AppendUint64(nil, n)) }

// indexPrefixes returns the name of a record, and the prefixes of its entries. An entry's key is its prefix and the name.
func indexPrefixes(record proto.Message) (name string, prefixes []string) {
	switch record := record.(type) {
	case *kvdpb.Role:
		name = record.GetName()
		if slices.ContainsFunc(record.GetGrants(), func(g *kvdpb.Grant) bool { return g.Kind == kvdpb.Grant_KIND_ADMIN }) {
			prefixes = append(prefixes, indexPrefix(adminRole, ""))
		}

	case *kvdpb.User:
		name = record.GetName()
		prefixes = append(prefixes, indexPrefix(userID, indexNumber(record.GetId())))
		for _, role := range record.GetRoles() {
			prefixes = append(prefixes, indexPrefix(userRole, role))
		}
		for _, certificate := range record.GetCertificates() {
			prefixes = append(prefixes, indexPrefix(userCertificate, certificate))
		}

	case *kvdpb.Token:
		name = record.GetId()
		prefixes = append(prefixes, indexPrefix(tokenUser, record.GetUser()))
		if record.GetEndsMs() != 0 {
			prefixes = append(prefixes, indexPrefix(tokenEnd, indexNumber(record.EndsMs)))
		}
	}
	return name, prefixes
}

func (x *index) add(record proto.Message) {
	name, prefixes := indexPrefixes(record)
	for _, prefix := range prefixes {
		x.entries.Set(prefix+name, name)
	}
}

func (x *index) remove(record proto.Message) {
	name, prefixes := indexPrefixes(record)
	for _, prefix := range prefixes {
		x.entries.Delete(prefix + name)
	}
}

// find returns the sorted names of the records whose field has a value. The index must not change during the iteration.
func (x *index) find(kind indexKind, value string) iter.Seq[string] {
	return func(yield func(string) bool) {
		prefix := indexPrefix(kind, value)
		x.entries.Ascend(prefix, func(key, name string) bool { return strings.HasPrefix(key, prefix) && yield(name) })
	}
}

// usersWithID returns one name, unless there is no such user or the records are corrupt.
func (x *index) usersWithID(id uint64) iter.Seq[string] { return x.find(userID, indexNumber(id)) }

// tokensEndingBefore returns the ids of the tokens that expire before the given time.
func (x *index) tokensEndingBefore(ms uint64) iter.Seq[string] {
	return func(yield func(string) bool) {
		start := indexPrefix(tokenEnd, indexNumber(0))
		end := indexPrefix(tokenEnd, indexNumber(ms))
		x.entries.Ascend(start, func(key, id string) bool { return key < end && yield(id) })
	}
}
