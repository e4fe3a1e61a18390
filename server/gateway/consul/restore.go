package consul

import (
	"context"
	"encoding/json"
	"errors"
	"strings"

	"github.com/kvd-io/kvd/client"
)

// IsMetadata reports whether a key stores the flags and the lock index of a Consul key.
func IsMetadata(key string) bool {
	owner, ok := strings.CutSuffix(key, metadataSuffix)
	return ok && HasFlags(owner)
}

// MetadataKey returns the key that stores the flags and the lock index of a Consul key.
func MetadataKey(key string) string { return key + metadataSuffix }

// FlagsIn returns the flags in the value of a MetadataKey. Missing or invalid metadata has none.
func FlagsIn(metadata []byte) uint64 {
	var meta keyMeta
	_ = json.Unmarshal(metadata, &meta)
	return meta.Flags
}

// MergeMetadata returns restored metadata with the current lock state, if that is at least as recent. Clients use the lock
// index as a fencing token, so it must not decrease. nil stands for missing metadata.
func MergeMetadata(restored, current []byte) []byte {
	var old, merged keyMeta
	_ = json.Unmarshal(restored, &old) // invalid metadata counts as empty, as in decodeEntries
	_ = json.Unmarshal(current, &merged)
	if merged.LockIndex == 0 || merged.LockIndex < old.LockIndex {
		return restored
	}

	merged.Flags = old.Flags
	return encodeJSON(merged)
}

// RestoreMetadata atomically applies MergeMetadata to a key. It skips a key that is attached to a live session.
func RestoreMetadata(ctx context.Context, c *client.Client, key string, restored []byte) error {
	_, err := c.Transact(ctx, func(tx *client.Tx) error {
		current, err := tx.Get(key)
		if err != nil && !errors.Is(err, client.ErrNotFound) {
			return err
		}
		if current.Lease != 0 {
			return nil
		}
		return tx.Put(key, MergeMetadata(restored, current.Value), client.AllowReserved())
	})
	return err
}
