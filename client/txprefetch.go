package client

import (
	"errors"
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/proto/limits"
)

// This file spares a Tx the separate reads of many keys: it either reads them together, or guesses them.

// prefetchedKey is a key at the transaction's revision. It becomes a read of the transaction only when it is used.
type prefetchedKey struct {
	kv       KeyValue // ModRevision is 0 if the key does not exist
	hasValue bool
}

// knownKey returns a stored key if that needs no request. It records no read.
func (tx *Tx) knownKey(key string, needsValue bool) (KeyValue, bool) {
	if kv, ok := tx.rangeKeys.byKey[key]; ok {
		return kv, true
	}
	if early, ok := tx.prefetched[key]; ok {
		return early.kv, early.hasValue || !needsValue
	}
	kv, ok := tx.readKeys[key]
	return kv, ok
}

// GetMany is Get for up to 10,000 keys, on any shards, which it reads together. The result omits the missing keys. The transaction
// runs again if any of the keys changes or is created. It returns the same errors as Client.GetMany, and those of an earlier Increment.
func (tx *Tx) GetMany(keys []string) (map[string]KeyValue, error) {
	if err := tx.calls.begin(); err != nil {
		return nil, &Error{Op: "get many", Err: err}
	}
	defer tx.calls.end()

	if err := tx.prefetchValues(keys); err != nil {
		return nil, tx.Reject(err)
	}
	found := make(map[string]KeyValue, len(keys))
	for _, key := range keys {
		switch kv, err := tx.Get(key); {
		case err == nil:
			found[key] = kv
		case !errors.Is(err, ErrNotFound):
			return nil, err
		}
	}
	return found, nil
}

// prefetchValues makes the requests that a Get of each key would need.
func (tx *Tx) prefetchValues(keys []string) error {
	if len(keys) > limits.MaxGetManyKeys {
		message := fmt.Sprintf("%d keys, the limit is %d", len(keys), limits.MaxGetManyKeys)
		return &Error{Op: "get many", Err: &explainedError{Kind: ErrMessageTooLarge, Message: message}}
	}
	stored := slices.DeleteFunc(slices.Clone(keys), func(key string) bool {
		op, isWritten := tx.writes[key]
		return isWritten && !op.isIncrement()
	})
	if tx.readRevision != 0 || len(stored) == 0 {
		return tx.prefetch(stored, func(string) bool { return true })
	}

	// As the first read, it is linearizable, and chooses the revision.
	res, err := tx.client.GetMany(tx.ctx, stored)
	if err != nil {
		return err
	}
	tx.readRevision = res.Revision
	for _, key := range stored {
		tx.readKeys[key] = res.KVs[key]
	}
	return nil
}

// Prefetch reads keys together, so that later reads of the transaction need no request. It returns the stored keys, without the
// transaction's own writes. A key has its value only if needsValue holds. It returns the same errors as Tx.Get.
func (Internal) Prefetch(tx *Tx, keys []string, needsValue func(key string) bool) (map[string]KeyValue, error) {
	if err := tx.calls.begin(); err != nil {
		return nil, &Error{Op: "get many", Err: err}
	}
	defer tx.calls.end()

	if err := tx.prefetch(keys, needsValue); err != nil {
		return nil, tx.Reject(err)
	}
	found := make(map[string]KeyValue, len(keys))
	for _, key := range keys {
		if kv, _ := tx.knownKey(key, false /* needsValue */); kv.ModRevision != 0 {
			found[key] = kv
		}
	}
	return found, nil
}

func (tx *Tx) prefetch(keys []string, needsValue func(key string) bool) error {
	unread := slices.DeleteFunc(slices.Clone(keys), func(key string) bool {
		_, isKnown := tx.knownKey(key, needsValue(key))
		return isKnown
	})
	if len(unread) == 0 {
		return nil
	}
	if tx.prefetched == nil {
		tx.prefetched = make(map[string]prefetchedKey, len(unread))
	}

	// The first read chooses the revision.
	if tx.readRevision == 0 {
		kv, err := tx.readKey(unread[0])
		if err != nil {
			return &Error{Op: "get", Key: unread[0], Err: err}
		}
		tx.prefetched[unread[0]] = prefetchedKey{kv: kv, hasValue: true}
		return tx.prefetch(unread[1:], needsValue)
	}

	found, err := tx.client.Internal().GetEach(tx.ctx, unread, tx.readRevision, needsValue)
	if err != nil {
		return tx.checkReadError(err)
	}
	tx.readsMayBeOld = true
	for _, key := range unread {
		kv, exists := found[key]
		tx.prefetched[key] = prefetchedKey{kv: kv, hasValue: !exists || needsValue(key)}
	}
	return nil
}

// Stat is like Tx.Get, but the value may be missing, so it needs no request after any Prefetch of the key.
func (Internal) Stat(tx *Tx, key string) (KeyValue, error) {
	return tx.getOrReject(key, false /* needsValue */)
}

// guess is what an attempt takes a key to be, without a read.
type guess struct {
	key    string
	exists bool
}

// Guess lets a transaction that writes go on as if a key existed, or did not, without reading it. If the attempt conflicts, the next one
// prefetches the key and its alternatives. Guess returns false if the transaction knows the key, which the caller must then read.
func (Internal) Guess(tx *Tx, key string, exists bool, alternatives ...string) (bool, error) {
	if err := tx.calls.begin(); err != nil {
		return false, &Error{Op: "transact", Key: key, Err: err}
	}
	defer tx.calls.end()

	doubted := tx.doubted
	tx.doubted = nil
	if err := tx.prefetch(doubted, needsNoValue); err != nil {
		return false, tx.Reject(err)
	}

	_, isKnown := tx.knownKey(key, false /* needsValue */)
	_, isWritten := tx.writes[key]
	if isKnown || isWritten {
		return false, nil
	}
	tx.guesses = append(tx.guesses, guess{key, exists})
	tx.guessedKeys = append(append(tx.guessedKeys, key), alternatives...)
	holds := IfMissing(key)
	if exists {
		holds = IfExists(key)
	}
	tx.assumptions = append(tx.assumptions, holds)
	return true, nil
}

func needsNoValue(string) bool { return false }

// checkGuesses turns the guesses of an attempt that commits nothing into reads, and sets hasConflict if one was wrong.
func (tx *Tx) checkGuesses() error {
	if err := tx.prefetch(tx.guessedKeys, needsNoValue); err != nil {
		return err
	}
	for _, g := range tx.guesses {
		kv, _ := tx.knownKey(g.key, false /* needsValue */)
		tx.readKeys[g.key] = kv
		isWrong := g.exists != (kv.ModRevision != 0)
		tx.hasConflict = tx.hasConflict || isWrong
	}
	return nil
}

// ReadableIn is Readable with one request for a whole attempt.
func (in Internal) ReadableIn(tx *Tx) (_ *Readable, err error) {
	if err := tx.calls.begin(); err != nil {
		return nil, &Error{Op: "transact", Err: err}
	}
	defer tx.calls.end()

	if tx.readable == nil {
		tx.readable, err = in.Readable(tx.ctx)
	}
	return tx.readable, err
}
