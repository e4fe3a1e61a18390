// Package keys provides helpers for key ranges and versions, shared by the gRPC services and the watches.
//
// This package is not a stable API; see docs/internals/formats.md.
package keys

import (
	"bytes"
	"context"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/store"
)

// IsSingleKey reports whether [start, end) contains only the key start.
func IsSingleKey(start, end []byte) bool {
	return len(end) == len(start)+1 && end[len(start)] == 0 && bytes.HasPrefix(end, start)
}

// IsPrefix reports whether [start, end) contains exactly the keys with the prefix start.
func IsPrefix(start, end []byte) bool {
	return bytes.Equal(end, slot.EndOfPrefix(start))
}

// TTLs describes the TTLs of a shard's keys to one caller.
type TTLs interface {
	// Expiry returns the TTL of a version with a lease ID, or nil.
	Expiry(ctx context.Context, v store.Version) *kvdpb.Expiry
}

// ToKeyValue converts a stored version to its API form.
func ToKeyValue[T TTLs](ctx context.Context, ttls T, v store.Version) *kvdpb.KeyValue {
	kv := new(kvdpb.KeyValue)
	FillKeyValue(ctx, ttls, kv, &v)
	return kv
}

// FillKeyValue is like ToKeyValue, but fills in a preallocated message.
func FillKeyValue[T TTLs](ctx context.Context, ttls T, kv *kvdpb.KeyValue, v *store.Version) {
	if v.Lease != 0 {
		kv.Expiry = ttls.Expiry(ctx, *v)
	}
	kv.Key = v.Key
	kv.Value = v.Value
	kv.Lease = v.Lease
	kv.CreateRevision = v.CreateRevision
	kv.ModRevision = v.ModRevision
	kv.Version = v.Version
}
