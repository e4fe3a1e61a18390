package store

import (
	"encoding/binary"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/cespare/xxhash/v2"
	"go.etcd.io/bbolt"
)

// RecordKind identifies a set of state machine records. They are opaque to the store.
type RecordKind uint8

// The kinds of records. Each has its own bucket.
const (
	Intents      RecordKind = iota // parts of transactions that are prepared here
	Decisions                      // executed transactions whose participants have not all resolved their parts
	Leases                         // leases whose owner slot is in the shard
	AttachedKeys                   // keys that are attached to leases
	Locks                          // tickets of locks, and lock delays
	// System is for all other records. The first byte of the key is the type of the record. Records of unknown types are
	// kept. The bucket exists since format 4.
	System
	recordKindCount
)

// bucket returns the name of a kind's bucket.
func (k RecordKind) bucket() []byte {
	return [recordKindCount][]byte{
		Intents:      []byte("intent"),
		Decisions:    []byte("txn"),
		Leases:       []byte("lease"),
		AttachedKeys: []byte("lkey"),
		Locks:        []byte("lock"),
		System:       []byte("system"),
	}[k]
}

// Records are all records of one kind. They are kept in memory, and a checkpoint writes those that have changed. They may
// be changed only while a batch is open.
type Records struct {
	kind             RecordKind
	valuesByKey      map[string][]byte
	checkpointedKeys map[string]bool          // keys in the last checkpoint
	dirtyKeys        map[string]bool          // keys that have changed since then
	hashSum          uint64                   // sum of the hashes of the records in valuesByKey
	messagesByKey    map[string]RecordMessage // records that are not in valuesByKey; see PutMessage
}

// RecordMessage is a protobuf message that is the value of a record.
type RecordMessage = interface{ MarshalVT() ([]byte, error) }

func (r *Records) reset() {
	r.messagesByKey = make(map[string]RecordMessage)
	r.valuesByKey = make(map[string][]byte)
	r.checkpointedKeys = make(map[string]bool)
	r.dirtyKeys = make(map[string]bool)
	r.hashSum = 0
}

// Put sets a record. Neither key nor value may be modified afterwards.
func (r *Records) Put(key string, value []byte) {
	delete(r.messagesByKey, key)
	r.hashSum -= r.hash(key)
	r.valuesByKey[key] = value
	r.hashSum += r.hash(key)
	r.dirtyKeys[key] = true
}

// PutMessage is Put for a record that is soon deleted or replaced. It is encoded only at a checkpoint or digest.
func (r *Records) PutMessage(key string, m RecordMessage) {
	r.Delete(key)
	r.messagesByKey[key] = m
}

// Get returns the encoded value of a record.
func (r *Records) Get(key string) (value []byte, ok bool) {
	if m := r.messagesByKey[key]; m != nil {
		value, _ = m.MarshalVT() // the generated encoders cannot fail
		return value, true
	}
	value, ok = r.valuesByKey[key]
	return value, ok
}

// Delete deletes a record, if it exists.
func (r *Records) Delete(key string) {
	if _, ok := r.valuesByKey[key]; ok || r.messagesByKey[key] != nil {
		delete(r.messagesByKey, key)
		r.hashSum -= r.hash(key)
		delete(r.valuesByKey, key)
		if r.checkpointedKeys[key] {
			r.dirtyKeys[key] = true
		} else {
			delete(r.dirtyKeys, key) // most records are deleted before a checkpoint writes them
		}
	}
}

// Each calls fn for the records in the order of their keys.
func (r *Records) Each(fn func(key string, value []byte) error) error {
	keys := slices.Collect(maps.Keys(r.valuesByKey))
	keys = slices.AppendSeq(keys, maps.Keys(r.messagesByKey))
	slices.Sort(keys)
	for _, key := range keys {
		value, _ := r.Get(key)
		if err := fn(key, value); err != nil {
			return err
		}
	}
	return nil
}

// Hash returns a hash of all records. It is equal on all replicas with the same state.
func (r *Records) Hash() uint64 {
	sum := r.hashSum
	for key := range r.messagesByKey { // any order: the result is a sum
		sum += r.hash(key)
	}
	return sum
}

// hash returns the hash of one record, or 0 if it does not exist.
func (r *Records) hash(key string) uint64 {
	value, ok := r.Get(key)
	if !ok {
		return 0
	}

	var keyLength [8]byte
	binary.LittleEndian.PutUint64(keyLength[:], uint64(len(key)))
	var digest xxhash.Digest
	digest.Reset()
	_, _ = digest.Write(keyLength[:])
	_, _ = digest.WriteString(key)
	_, _ = digest.Write(value)
	return digest.Sum64()
}

// recordChange is a record that a checkpoint has to write or delete.
type recordChange struct {
	key   string
	value []byte // nil if the record was deleted
}

// takeChanges returns the records that have changed since the last call, in any order. No batch may be open.
func (r *Records) takeChanges() []recordChange {
	for key := range r.messagesByKey { // any order: each is independent
		if !r.checkpointedKeys[key] {
			r.dirtyKeys[key] = true
		}
	}
	if len(r.dirtyKeys) == 0 {
		return nil
	}

	changes := make([]recordChange, 0, len(r.dirtyKeys))
	for key := range r.dirtyKeys { // any order: writeRecords sorts them
		value, ok := r.Get(key)
		changes = append(changes, recordChange{key, value})
		if ok {
			r.checkpointedKeys[key] = true
		} else {
			delete(r.checkpointedKeys, key)
		}
	}

	clear(r.dirtyKeys)
	return changes
}

// load replaces the records with those in a file.
func (r *Records) load(tx *bbolt.Tx) error {
	r.reset()
	return forEachRecord(tx, r.kind, func(key string, value []byte) error {
		r.Put(key, value)
		delete(r.dirtyKeys, key)
		r.checkpointedKeys[key] = true
		return nil
	})
}

// forEachRecord calls fn for each record of a file, in the order of keys.
func forEachRecord(tx *bbolt.Tx, kind RecordKind, fn func(key string, value []byte) error) error {
	name := kind.bucket()
	b := tx.Bucket(name)
	if b == nil && kind == System {
		return nil // a file of format 3
	}

	var last []byte
	return b.ForEach(func(k, v []byte) error {
		if last != nil && string(last) >= string(k) {
			return fmt.Errorf("bucket %q: %w", name, keyOrderError(k, last))
		}
		last = k

		value, err := verifyChecksum(k, v)
		if err != nil {
			return err
		}
		return fn(string(k), append([]byte{}, value...))
	})
}

// writeRecords writes the changed records of one kind.
func writeRecords(tx *bbolt.Tx, kind RecordKind, changes []recordChange) error {
	slices.SortFunc(changes, func(a, b recordChange) int { return strings.Compare(a.key, b.key) })
	b := tx.Bucket(kind.bucket())
	for _, c := range changes {
		k := []byte(c.key)
		var err error
		if c.value == nil {
			err = b.Delete(k)
		} else {
			err = b.Put(k, appendChecksum(k, slices.Clip(c.value)))
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// Records returns the records of a kind.
func (s *Store) Records(kind RecordKind) *Records { return &s.records[kind] }
