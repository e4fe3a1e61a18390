package client

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/base64"
	"encoding/binary"
	"math"
	"strings"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/proto/limits"
)

// A memo only makes the runs of a request agree on a client ID and a first revision. A key that contains both needs none. So a
// gateway issues keys, and each response offers the one for the caller's next write: the same client ID, the next request number, and
// the current revision. Using that key acknowledges the earlier requests, so a caller that keeps writing leaves two records per
// shard, like a Go client.
//
// A sequence number has these bits, and the writes of a request count up from it:
//
//	1 | request number (16) | 0 | hash of the key and the request (46)
//
// If a faulty caller uses one key for two different requests, the hash keeps one from getting the outcome of the other.

// IssuedKeyPrefix begins every issued key.
//
// Experimental: see [IdempotentRequest].
const IssuedKeyPrefix = "kvd-issued-"

const (
	requestShift  = 47
	hashBits      = requestShift - 1
	checksumBytes = 8
)

// IssuedKey is an idempotency key that a gateway has issued. All releases must encode it in the same way, and derive the same
// identity from it.
//
// Experimental: see [IdempotentRequest].
type IssuedKey struct {
	ClientID uint64
	// Owner is the ID of the user who may use the key, or 0 for any.
	Owner uint64
	// Revision precedes the first attempt.
	Revision uint64
	// Nonce keeps apart the keys that two responses to the same request offer.
	Nonce   uint64
	Request uint16
}

// NewIssuedKey returns a key with a new client ID.
//
// Experimental: see [IdempotentRequest].
func NewIssuedKey(owner, revision uint64) IssuedKey {
	return IssuedKey{ClientID: randomID(), Owner: owner, Revision: max(revision, 1), Nonce: randomID()}
}

// Next returns the key for the caller's next request. Once the caller has used it, the request of k can no longer be retried.
func (k IssuedKey) Next(owner, revision uint64) IssuedKey {
	next := NewIssuedKey(owner, revision)
	if owner == k.Owner && k.Request < math.MaxUint16 {
		next.ClientID = k.ClientID
		next.Request = k.Request + 1
	}
	return next
}

// Encode returns the text of the key. Its checksum covers the cluster ID, because no other cluster has the key's records.
func (k IssuedKey) Encode(clusterID string) string {
	fields := k.fields()
	return IssuedKeyPrefix + base64.RawURLEncoding.EncodeToString(append(fields, keyChecksum(fields, clusterID)...))
}

// ParseIssuedKey is the inverse of IssuedKey.Encode. ok is false if the key is corrupt, or from another cluster.
//
// Experimental: see [IdempotentRequest].
func ParseIssuedKey(text, clusterID string) (k IssuedKey, ok bool) {
	encoded, hasPrefix := strings.CutPrefix(text, IssuedKeyPrefix)
	data, err := base64.RawURLEncoding.Strict().DecodeString(encoded)
	size := binary.Size(k)
	if !hasPrefix || err != nil || len(data) != size+checksumBytes || !bytes.Equal(data[size:], keyChecksum(data[:size], clusterID)) {
		return IssuedKey{}, false
	}
	_, _ = binary.Decode(data, binary.BigEndian, &k) // the size is right
	return k, k.ClientID != 0 && k.Revision != 0
}

func (k IssuedKey) fields() []byte {
	data, _ := binary.Append(nil, binary.BigEndian, k) // the type has a fixed size
	return data
}

func keyChecksum(fields []byte, clusterID string) []byte {
	sum := sha256.Sum256(append([]byte(clusterID), fields...))
	return sum[:checksumBytes]
}

// IssuedRun describes one run of a request with an issued key.
//
// Experimental: see [IdempotentRequest].
type IssuedRun struct {
	Key         IssuedKey
	Fingerprint uint64 // of the request
	// MayBeRetry makes the run look for earlier ones. Its writes are deduplicated in any case.
	MayBeRetry bool
	// Resource is a key in the slot that the request writes, or "". The request's memos are stored there, so it needs no other shard.
	Resource string
}

// ResumeIssuedKey starts or resumes a request without contacting a shard. Errors: ErrRefused below feature level 8.
//
// Experimental: see [IdempotentRequest].
func (c *Client) ResumeIssuedKey(ctx context.Context, run IssuedRun) (*IdempotentRequest, error) {
	supported, err := c.confirmLevel(ctx, level.IssuedKeys)
	if err != nil {
		return nil, err
	}
	if !supported {
		return nil, &explainedError{Kind: ErrRefused, Message: "issued idempotency keys require feature level 8: run `kvctl upgrade finish`"}
	}

	key := run.Key
	hash := sha256.Sum256(binary.BigEndian.AppendUint64(key.fields(), run.Fingerprint))
	requestBase := limits.FirstIssuedSeq | uint64(key.Request)<<requestShift
	id := cluster.SharedIdentity{
		ClientID:  key.ClientID,
		RequestID: binary.BigEndian.Uint64(hash[:]),
		FirstSeq:  requestBase | binary.BigEndian.Uint64(hash[8:])>>(64-hashBits),
		FirstRev:  key.Revision,
		KeyOwner:  key.Owner,
	}
	if key.Request > 0 {
		id.Acked = requestBase - 1
	}
	return &IdempotentRequest{
		client:   c,
		sequence: cluster.NewSharedSequence(id, run.MayBeRetry),
		isRetry:  run.MayBeRetry,
		runID:    randomID(),
		keyOwner: &key.Owner,
		memoKey:  []byte(run.Resource),
	}, nil
}
