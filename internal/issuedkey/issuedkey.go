// Package issuedkey encodes the idempotency keys that gateways issue. Such a key contains the client ID and the first revision of
// its request, so the runs of the request need no memo to agree on them.
package issuedkey

import (
	"bytes"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"encoding/binary"
	"math"
	"strings"
)

// Prefix begins every issued key.
const Prefix = "kvd-issued-"

const checksumBytes = 8

// Key is an idempotency key that a gateway has issued. All releases must encode it in the same way, and derive the same
// identity from it.
type Key struct {
	ClientID uint64
	// Owner is the ID of the user who may use the key, or 0 for any.
	Owner uint64
	// Revision precedes the first attempt.
	Revision uint64
	// Nonce keeps apart the keys that two responses to the same request offer.
	Nonce   uint64
	Request uint16
}

// New returns a key with a new client ID.
func New(owner, revision uint64) Key {
	return Key{ClientID: randomID(), Owner: owner, Revision: max(revision, 1), Nonce: randomID()}
}

// Next returns the key for the caller's next request. Once the caller has used it, the request of k can no longer be retried.
func (k Key) Next(owner, revision uint64) Key {
	next := New(owner, revision)
	if owner == k.Owner && k.Request < math.MaxUint16 {
		next.ClientID = k.ClientID
		next.Request = k.Request + 1
	}
	return next
}

// Encode returns the text of the key. Its checksum covers the cluster ID, because no other cluster has the key's records.
func (k Key) Encode(clusterID string) string {
	fields := k.Bytes()
	return Prefix + base64.RawURLEncoding.EncodeToString(append(fields, keyChecksum(fields, clusterID)...))
}

// Parse is the inverse of Key.Encode. ok is false if the key is corrupt, or from another cluster.
func Parse(text, clusterID string) (k Key, ok bool) {
	encoded, hasPrefix := strings.CutPrefix(text, Prefix)
	data, err := base64.RawURLEncoding.Strict().DecodeString(encoded)
	size := binary.Size(k)
	if !hasPrefix || err != nil || len(data) != size+checksumBytes || !bytes.Equal(data[size:], keyChecksum(data[:size], clusterID)) {
		return Key{}, false
	}
	_, _ = binary.Decode(data, binary.BigEndian, &k) // the size is right
	return k, k.ClientID != 0 && k.Revision != 0
}

// Bytes returns the fields of the key.
func (k Key) Bytes() []byte {
	data, _ := binary.Append(nil, binary.BigEndian, k) // the type has a fixed size
	return data
}

func keyChecksum(fields []byte, clusterID string) []byte {
	sum := sha256.Sum256(append([]byte(clusterID), fields...))
	return sum[:checksumBytes]
}

// randomID returns an unpredictable number other than 0.
func randomID() uint64 {
	var random [8]byte
	_, _ = rand.Read(random[:]) // it never fails
	return max(binary.BigEndian.Uint64(random[:]), 1)
}
