package client

import (
	"bytes"
	"slices"
	"time"
	"unsafe"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// KeyValue is one version of a key.
type KeyValue struct {
	Key   string
	Value []byte // the caller may modify it
	// CreateRevision is the revision at which the key was created.
	CreateRevision uint64
	// ModRevision is the revision at which this version was written.
	ModRevision uint64
	// Version starts at 1 and is incremented by each write.
	Version uint64
	// Lease is the lease that the key is attached to, or 0. A key with a TTL also has one.
	Lease uint64
	// Expiry is set if the key was written with a TTL.
	Expiry *Expiry
}

// PutResult is the result of Put.
type PutResult struct {
	// Revision is the revision of the write, which is now the key's ModRevision.
	Revision uint64
	// Prev is the replaced version if WithPrev was given and the key existed.
	Prev *KeyValue
}

// DeleteResult is the result of all deletes.
type DeleteResult struct {
	// Revision is the revision of the delete. If many keys were deleted in several steps, it is the revision of the
	// last step.
	Revision uint64
	// Deleted is the number of keys deleted.
	Deleted uint64
	// Prev is the deleted version if WithPrev was given and the key existed.
	Prev *KeyValue
}

// GetResult is the result of GetWithInfo.
type GetResult struct {
	Found bool
	KV    KeyValue
	// Revision is the highest revision that the node had seen when it responded.
	Revision uint64
	// Staleness is an upper bound on the age of the result. It is 0 without Stale.
	Staleness time.Duration
}

// RangeInfo is the metadata of a range result.
type RangeInfo struct {
	// Revision is the revision at which the range was read. With Stale, the highest of the shards' revisions.
	Revision uint64
	// Staleness is an upper bound on the age of the result. It is 0 without Stale.
	Staleness time.Duration
	// More is true if there are more keys than the Limit.
	More bool
}

// Page is one page of a range.
type Page struct {
	KVs []KeyValue
	RangeInfo
	// NextToken continues the range (see PageToken). It is empty at the end.
	NextToken string
}

// CountResult is the number of keys in a range.
type CountResult struct {
	Count uint64
	RangeInfo
}

// newKeyValue converts kv. A caller that already has the key as a string passes it to save an allocation. The value is
// copied, because kv.Value points into a received message and would keep all of it in memory.
func newKeyValue(kv *kvdpb.KeyValue, key string) KeyValue {
	if key == "" {
		key = string(kv.Key)
	}
	return keyValueWith(kv, key, bytes.Clone(kv.Value))
}

// keyValueWith combines the metadata of kv with a key and a value.
func keyValueWith(kv *kvdpb.KeyValue, key string, value []byte) KeyValue {
	return KeyValue{
		Key:            key,
		Value:          value,
		CreateRevision: kv.CreateRevision,
		ModRevision:    kv.ModRevision,
		Version:        kv.Version,
		Lease:          kv.Lease,
		Expiry:         newExpiry(kv.Expiry),
	}
}

// newRangeKeyValue converts a key of a range: see NoCopy.
func newRangeKeyValue(kv *kvdpb.KeyValue, noCopy bool) KeyValue {
	if !noCopy {
		return newKeyValue(kv, "")
	}
	// The key is immutable: wire.Codec never reuses a message's buffer, and appending to a clipped value cannot reach it.
	key := unsafe.String(unsafe.SliceData(kv.Key), len(kv.Key))
	return keyValueWith(kv, key, slices.Clip(kv.Value))
}

func newPrevKeyValue(kv *kvdpb.KeyValue, key string) *KeyValue {
	if kv == nil {
		return nil
	}
	out := newKeyValue(kv, key)
	return &out
}
