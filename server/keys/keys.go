// Package keys has what the services of a node and its watches both do with ranges and versions of keys.
//
// This package is not a stable API; see docs/internals/formats.md.
package keys

import (
	"bytes"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/store"
)

// IsSingleKey reports whether a range only has the key start.
func IsSingleKey(start, end []byte) bool {
	return len(end) == len(start)+1 && end[len(start)] == 0 && bytes.HasPrefix(end, start)
}

// IsPrefix reports whether a range has exactly the keys that begin with start.
func IsPrefix(start, end []byte) bool {
	return bytes.Equal(end, slot.EndOfPrefix(start))
}

// ToKeyValue returns a version of a key as clients get it.
func ToKeyValue(v store.Version) *kvdpb.KeyValue {
	kv := new(kvdpb.KeyValue)
	FillKeyValue(kv, &v)
	return kv
}

// FillKeyValue is ToKeyValue for messages that are allocated together.
func FillKeyValue(kv *kvdpb.KeyValue, v *store.Version) {
	kv.Key = v.Key
	kv.Value = v.Value
	kv.Lease = v.Lease
	kv.CreateRevision = v.CreateRevision
	kv.ModRevision = v.ModRevision
	kv.Version = v.Version
}
