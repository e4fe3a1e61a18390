package archive

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/proto/slot"
)

// The format of a manifest also applies to the objects that it lists. A base has the oldest format that can describe it.
const (
	firstFormat = 1
	// expiryFormat adds the TTL to the line of a key.
	expiryFormat = 2
	newestFormat = expiryFormat
)

// Manifest describes a base.
type Manifest struct {
	Format   int       `json:"format"`
	Cluster  string    `json:"cluster"` // follow.HistoryID of the cluster
	Revision uint64    `json:"revision"`
	Time     time.Time `json:"time"` // Revision as a timestamp
	// ClusterClockAhead is how far the cluster's clock was ahead of the clock of the host that wrote the base.
	ClusterClockAhead time.Duration `json:"ahead_ns"`
	KeyCount          uint64        `json:"keys"`
	LeasedKeys        uint64        `json:"leased"`  // number of keys with a TTL or lease
	Bytes             uint64        `json:"bytes"`   // size of all keys and values
	StoredBytes       int64         `json:"stored"`  // size of Files
	Program           string        `json:"program"` // program that wrote the base, such as "kvctl 1.2"
	Files             []File        `json:"files"`
	Shards            []Shard       `json:"shards"`
	Owners            []uint32      `json:"owners"` // shard of each slot
	AccessSHA256      string        `json:"access"` // SHA-256 of access.json
	// NewestKey is the key that was written last, at NewestRevision. Manifests of earlier releases do not have them.
	NewestKey      []byte `json:"newest_key,omitempty"`
	NewestRevision uint64 `json:"newest_revision,omitempty"`
	// LeaseRecords names the records with the expiry of the leases.
	LeaseRecords []string `json:"leases,omitempty"`
}

// File is an object with some of the keys of a base.
type File struct {
	Name     string `json:"name"`
	FirstKey []byte `json:"first"`
	LastKey  []byte `json:"last"`
	KeyCount uint64 `json:"keys"`
	Bytes    int64  `json:"bytes"`
	SHA256   string `json:"sha256"`
}

// Shard is the data of a shard at the revision of a base. All replicas of the shard compute the same hash.
type Shard struct {
	ID       uint32 `json:"id"`
	KeyCount uint64 `json:"keys"`
	Hash     string `json:"hash"` // hex-encoded
}

// checksumField starts the last field of a stored manifest, which is the SHA-256 of all bytes before it. Earlier releases
// neither write nor read it.
const checksumField = `,"manifest_sha256":`

func encodeManifest(m *Manifest) ([]byte, error) {
	data, err := json.Marshal(m)
	if err != nil {
		return nil, err
	}
	fields := bytes.TrimSuffix(data, []byte("}"))
	return fmt.Appendf(fields, "%s%q}", checksumField, sha256Hex(fields)), nil
}

func parseManifest(data []byte) (*Manifest, error) {
	if bytes.HasPrefix(data, encryptedHeader) {
		return nil, errEncrypted
	}

	m := new(Manifest)
	if err := json.Unmarshal(data, m); err != nil {
		return nil, fmt.Errorf("corrupt: %w", err)
	}

	switch {
	case m.Format > newestFormat:
		return nil, fmt.Errorf("format %d requires a newer release: upgrade kvctl", m.Format)
	case m.Format < firstFormat || m.Revision == 0 || len(m.Owners) != slot.Count:
		return nil, errors.New("corrupt: the revision or slot owners are missing")
	}

	fields, checksum, found := bytes.Cut(data, []byte(checksumField))
	if found && !bytes.Contains(checksum, []byte(sha256Hex(fields))) {
		return nil, errChecksum
	}

	// Manifests of earlier releases have no checksum, and a corrupt field name reads as an empty field.
	var keys uint64
	for _, f := range m.Files {
		keys += f.KeyCount
	}
	if keys != m.KeyCount {
		return nil, fmt.Errorf("corrupt: its files have %d keys, expected %d", keys, m.KeyCount)
	}
	return m, nil
}
