package consul

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"regexp"
	"strings"

	"github.com/kvd-io/kvd/client"
)

// One Consul key is stored as up to four adjacent kvd keys, which a single range read returns:
//
//	key                      the value
//	key + metadataSuffix     the flags and the lock index, if it has any
//	key + lockHolderSuffix   the session that holds the lock; expires with that session
//	key + lockDelaySuffix    the same session; outlives it by the session's lock delay
//
// A delay key without a holder key thus marks a lost lock, which no other session may acquire yet.
//
// Most writes are optimistic: they read these keys into a txnKey, compute the changes (txnKey.execute), and commit them
// only if the keys are unchanged. A plain put of a key without metadata needs no read (tryPutWithoutFlags), and neither
// does a typical compare-and-swap (compareAndSwap).

// kvOperation is an operation on a key, with the fields of /v1/txn.
type kvOperation struct {
	Verb    string
	Key     string
	Value   []byte
	Flags   uint64
	Index   uint64
	Session string
}

// putKey executes PUT /v1/kv/KEY.
func (c *call) putKey() (any, error) {
	if err := checkKey(c.pathSuffix); err != nil {
		return nil, err
	}

	op := kvOperation{Verb: "set", Key: c.pathSuffix}
	verbs := 0
	verbParams := []struct{ name, verb string }{
		{"cas", "cas"},
		{"acquire", "lock"},
		{"release", "unlock"},
	}
	for _, p := range verbParams {
		if c.params.Has(p.name) {
			op.Verb = p.verb
			verbs++
		}
	}
	if verbs > 1 {
		return nil, badRequest("Conflicting flags: %s", c.params.Encode())
	}

	var err error
	op.Flags, err = c.uintParam("flags")
	if err != nil {
		return nil, err
	}
	op.Index, err = c.uintParam("cas")
	if err != nil {
		return nil, err
	}
	op.Session = c.params.Get("acquire") + c.params.Get("release")
	op.Value, err = c.readBody(maxValueBytes)
	if err != nil {
		return nil, err
	}

	switch op.Verb {
	case "set":
		return true, c.set(&op)
	case "cas":
		return c.compareAndSwap(&op)
	case "lock":
		return c.acquire(&op)
	}
	return c.executeSingle(&op)
}

// checkKey returns an error for names that cannot be keys. It accepts more than Consul's current release does, because
// applications have such keys.
func checkKey(name string) error {
	switch {
	case name == "":
		return badRequest("Missing key name")
	case strings.Contains(name, "\x00"):
		return badRequest("Invalid key name: it contains a NUL byte")
	}
	return nil
}

// tryPutWithoutFlags puts a key with a single transaction. It does nothing and returns false if the key has flags or
// has ever been locked.
func (c *call) tryPutWithoutFlags(op *kvOperation) (done bool, err error) {
	key := c.keyLayout.kvKey(op.Key)
	res, err := c.client.Txn(c.ctx, client.Txn{
		If:   []client.Compare{client.IfMissing(key + metadataSuffix)},
		Then: PutOps(key, op.Value, op.Flags),
	})
	return res.Succeeded, err
}

// deleteKeys executes DELETE /v1/kv/KEY.
func (c *call) deleteKeys() (any, error) {
	recurse := c.params.Has("recurse")
	if recurse && c.params.Has("cas") {
		return nil, badRequest("Conflicting flags: %s", c.params.Encode())
	}

	// An application that joins "/v1/kv/" and "/FOLDER" sends "/v1/kv//" if FOLDER is empty by mistake. Consul responds with
	// a redirect that clients do not follow, so it deletes nothing either.
	deletesAll := recurse && c.pathSuffix == ""
	if deletesAll && strings.TrimLeft(c.request.URL.Path, "/") != "v1/kv/" {
		return nil, badRequest("This would delete all keys. To do so, use the path /v1/kv/")
	}
	if recurse && !strings.Contains(c.pathSuffix, "\x00") {
		return true, c.deletePrefix(c.pathSuffix)
	}

	if err := checkKey(c.pathSuffix); err != nil {
		return nil, err
	}
	op := kvOperation{Verb: "delete", Key: c.pathSuffix}
	if c.params.Has("cas") {
		op.Verb = "delete-cas"
		var err error
		op.Index, err = c.uintParam("cas")
		if err != nil {
			return nil, err
		}
	}
	return c.executeSingle(&op)
}

// deletePrefix deletes all keys with a prefix, atomically if they fit in one transaction. As with a single delete, the
// lock delays of lost locks stay in effect.
func (c *call) deletePrefix(name string) error {
	for {
		parts, held, err := c.spansWithoutLockDelays(prefixSpan(c.keyLayout.kvKey(name)))
		if err != nil {
			return err
		}

		txn := client.Txn{If: held}
		for _, part := range parts {
			txn.Then = append(txn.Then, client.OpDeleteRange(client.From(part.from), client.To(part.to)))
		}
		tooMany := len(parts) > client.MaxTxnRanges || len(held) > client.MaxTxnOps
		if !tooMany {
			res, err := c.client.Txn(c.ctx, txn)
			if err == nil && !res.Succeeded { // a lock was lost meanwhile
				continue
			}
			if !errors.Is(err, client.ErrTooManyKeys) {
				return err
			}
		}

		// The tree is too large for one transaction.
		for _, part := range parts {
			if _, err := c.client.DeleteRange(c.ctx, part.from, part.to); err != nil {
				return err
			}
		}
		return nil
	}
}

// spansWithoutLockDelays splits a tree into spans that exclude the lock delays of lost locks. held asserts that the other
// locks still have their holders, because losing one starts its lock delay.
func (c *call) spansWithoutLockDelays(tree span) (parts []span, held []client.Compare, err error) {
	fullTree := tree
	holder := ""
	for kv, err := range c.client.Range(c.ctx, client.From(tree.from), client.To(tree.to), client.KeysOnly()) {
		if errors.Is(err, client.ErrDenied) { // the caller may delete the keys, but not read them
			return []span{fullTree}, nil, nil
		}
		if err != nil {
			return nil, nil, err
		}

		key, isDelay := strings.CutSuffix(kv.Key, lockDelaySuffix)
		switch {
		case strings.HasSuffix(key, lockHolderSuffix):
			holder = key // sorts before the lock delay
			held = append(held, client.IfExists(key))
		case isDelay && holder != key+lockHolderSuffix:
			parts = append(parts, span{from: tree.from, to: kv.Key})
			tree.from = kv.Key + "\x00"
		}
	}
	return append(parts, tree), held, nil
}

// kvTxn is a transaction in which an operation reads and writes: a client.Tx, or an optimisticTxn.
type kvTxn interface {
	Get(key string) (client.KeyValue, error)
	Put(key string, value []byte, opts ...client.PutOption) error
	Delete(key string) error
}

// txnKey is a key in a transaction, with its metadata and its lock.
type txnKey struct {
	*call
	tx    kvTxn
	name  string
	entry *entry // nil if the key does not exist
	lease uint64 // lease of the holder's session, if the key is deleted when the session ends
	// delayedSession is the session that lost the lock. No other session can acquire it until the lock delay expires.
	delayedSession string
}

// newTxnKey builds a txnKey from kvs, which holds the key and its suffixed variants.
func (c *call) newTxnKey(tx kvTxn, name string, kvs []client.KeyValue) *txnKey {
	k := &txnKey{call: c, tx: tx, name: name}
	key := c.keyLayout.kvKey(name)
	for _, kv := range kvs {
		switch kv.Key {
		case key:
			k.lease = kv.Lease
		case key + lockDelaySuffix:
			if kv.Lease != 0 {
				k.delayedSession = string(kv.Value)
			}
		}
	}

	if entries := decodeEntries(c.keyLayout.kvKey(""), kvs); len(entries) > 0 {
		k.entry = entries[0]
	}
	return k
}

// execute executes an operation. It returns the entry for the response. If rejection is not empty, it explains why the
// operation's condition does not hold, and nothing was written.
func (k *txnKey) execute(op *kvOperation) (result *entry, rejection string, err error) {
	old := entry{Key: op.Key}
	if k.entry != nil {
		old = *k.entry
	}

	switch op.Verb {
	case "set":
		result, err = k.put(op, old)

	case "cas":
		if !matchesIndex(op.Index, k.entry != nil, old.ModifyIndex) {
			return nil, fmt.Sprintf("failed to set key %q, index is stale", op.Key), nil
		}
		result, err = k.put(op, old)

	case "lock":
		return k.lock(op, old)

	case "unlock":
		return k.unlock(op, old)

	case "delete-cas":
		if k.entry != nil && !matchesIndex(op.Index, true /* exists */, old.ModifyIndex) {
			return nil, fmt.Sprintf("failed to delete key %q, index is stale", op.Key), nil
		}
		err = k.delete()

	case "delete":
		err = k.delete()

	default:
		return k.executeReadOnly(op, old)
	}
	return result, "", err
}

// matchesIndex reports whether an object has the index in a request, where 0 means that it must not exist. An object that
// the same transaction has written exists, although its modifyIndex is still 0.
func matchesIndex(want uint64, exists bool, modifyIndex uint64) bool {
	if want == 0 {
		return !exists
	}
	return want == modifyIndex
}

// executeReadOnly executes the operations that write nothing.
func (k *txnKey) executeReadOnly(op *kvOperation, old entry) (result *entry, rejection string, err error) {
	missing := k.entry == nil
	switch op.Verb {
	case "get":
		if missing {
			rejection = fmt.Sprintf("key %q doesn't exist", op.Key)
		}
	case "get-or-empty":
	case "check-not-exists":
		if missing {
			return nil, "", nil
		}
		rejection = fmt.Sprintf("key %q exists", op.Key)
	case "check-index":
		if missing || !matchesIndex(op.Index, true /* exists */, old.ModifyIndex) {
			rejection = fmt.Sprintf("failed index check for key %q, current modify index %d != %d", op.Key, old.ModifyIndex, op.Index)
		}
	case "check-session":
		if missing || old.Session != op.Session {
			rejection = fmt.Sprintf("failed session check for key %q, current session %q != %q", op.Key, old.Session, op.Session)
		}
	default:
		rejection = fmt.Sprintf("unknown KV verb %.100q", op.Verb)
	}
	return &old, rejection, nil
}

// lock makes a session the key's holder, unless another one holds the key, or has lost it and its lock delay is not
// over.
func (k *txnKey) lock(op *kvOperation, old entry) (result *entry, rejection string, err error) {
	if op.Session == "" {
		return nil, "", serverError("missing session")
	}
	sess, err := k.readSession(k.tx.Get, op.Session)
	if err != nil {
		return nil, "", err
	}
	if sess == nil {
		return nil, "", serverError("invalid session %q", op.Session)
	}

	if old.Session == op.Session { // the session holds the key already
		result, err = k.put(op, old)
		return result, "", err
	}
	if old.Session != "" || (k.delayedSession != "" && k.delayedSession != op.Session) {
		return nil, fmt.Sprintf("failed to lock key %q, lock is already held", op.Key), nil
	}

	old.Session = op.Session
	old.LockIndex++
	k.lease = 0
	if sess.Behavior == behaviorDelete {
		k.lease = sess.lease
	}

	key := k.keyLayout.kvKey(k.name)
	if err := k.tx.Put(key+lockHolderSuffix, []byte(op.Session), client.WithLease(sess.lease), client.AllowReserved()); err != nil {
		return nil, "", err
	}
	if sess.Delay != 0 {
		if err := k.tx.Put(key+lockDelaySuffix, []byte(op.Session), client.WithLease(sess.Delay), client.AllowReserved()); err != nil {
			return nil, "", err
		}
	}
	result, err = k.put(op, old)
	return result, "", err
}

// unlock releases the lock and writes the value, if the session holds the key. It starts no lock delay.
func (k *txnKey) unlock(op *kvOperation, old entry) (result *entry, rejection string, err error) {
	if op.Session == "" {
		return nil, "", serverError("missing session")
	}
	if old.Session != op.Session {
		return nil, fmt.Sprintf("failed to unlock key %q, lock isn't held, or is held by another session", op.Key), nil
	}

	old.Session = ""
	k.lease = 0
	if err := k.deleteWithSuffixes(lockHolderSuffix, lockDelaySuffix); err != nil {
		return nil, "", err
	}
	result, err = k.put(op, old)
	return result, "", err
}

// put writes the value with its flags and the lock that old describes. A plain put does not change the holder.
func (k *txnKey) put(op *kvOperation, old entry) (*entry, error) {
	opts := []client.PutOption{client.AllowReserved()}
	if k.lease != 0 {
		opts = append(opts, client.WithLease(k.lease))
	}
	key := k.keyLayout.kvKey(k.name)
	if err := k.tx.Put(key, op.Value, opts...); err != nil {
		return nil, err
	}

	old.Value = op.Value
	old.Flags = op.Flags
	old.ModifyIndex = 0 // the revision is known after the commit
	meta := keyMeta{Flags: op.Flags, LockIndex: old.LockIndex, Session: old.Session}
	if meta == (keyMeta{}) {
		return &old, k.deleteWithSuffixes(metadataSuffix)
	}
	return &old, k.tx.Put(key+metadataSuffix, encodeJSON(meta), opts...)
}

// delete deletes the key and its lock. The lock delay of a lost lock stays in effect.
func (k *txnKey) delete() error {
	if k.entry == nil {
		return nil
	}
	suffixes := []string{"", lockHolderSuffix, metadataSuffix}
	if k.entry.Session != "" {
		suffixes = append(suffixes, lockDelaySuffix)
	}
	return k.deleteWithSuffixes(suffixes...)
}

func (k *txnKey) deleteWithSuffixes(suffixes ...string) error {
	for _, suffix := range suffixes {
		if err := k.tx.Delete(k.keyLayout.kvKey(k.name) + suffix); err != nil {
			return err
		}
	}
	return nil
}

// respondWithConflict responds to a transaction that was not executed, with the operations whose conditions do not hold.
func (c *call) respondWithConflict(errs []rejectedOperation) (any, error) {
	return nil, c.respond(http.StatusConflict, map[string]any{"Results": nil, "Errors": errs})
}

// keyRE matches Consul keys as native kvd clients see them; see layout.
var keyRE = regexp.MustCompile(`^\{consul/[^}]*\}k[^\x00]+$`)

// HasFlags reports whether a key belongs to Consul's API, as {consul/dc1}kNAME does. Only such keys have flags.
func HasFlags(key string) bool { return keyRE.MatchString(key) }

// SetWithFlags puts a key of Consul's API like PUT /v1/kv: it stores the flags, and does not change the lock.
func SetWithFlags(ctx context.Context, kvc *client.Client, key string, value []byte, flags uint64) error {
	tagEnd := strings.IndexByte(key, '}') + 1
	server := &Server{keyLayout: layout(key[:tagEnd])}
	c := &call{Server: server, ctx: ctx, client: kvc}
	return c.set(&kvOperation{
		Verb:  "set",
		Key:   key[tagEnd+len("k"):],
		Value: value,
		Flags: flags,
	})
}

func (c *call) set(op *kvOperation) error {
	done, err := c.tryPutWithoutFlags(op)
	if !done && err == nil {
		_, err = c.executeSingle(op)
	}
	return err
}

// PutOps returns the operations that put a new key of Consul's API with its flags.
func PutOps(key string, value []byte, flags uint64) []client.Op {
	ops := []client.Op{client.OpPut(key, value, client.AllowReserved())}
	if flags != 0 {
		ops = append(ops, client.OpPut(key+metadataSuffix, encodeJSON(keyMeta{Flags: flags}), client.AllowReserved()))
	}
	return ops
}
