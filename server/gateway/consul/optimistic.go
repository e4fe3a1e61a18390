package consul

import (
	"errors"

	"github.com/kvd-io/kvd/client"
)

// This file executes single operations, outside of /v1/txn. They return false if their condition does not hold. A temporary
// failure has to be an error instead, because Consul's client waits for a long time after false.

// executeSingle reads the key of an operation, and executes it.
func (c *call) executeSingle(op *kvOperation) (any, error) {
	snap, err := c.readKeys(c.spanOf(op))
	if err != nil {
		return nil, err
	}
	return c.executeFrom(op, snap, nil /* session */)
}

// compareAndSwap executes a put with ?cas=. It first tries the write without a read, which succeeds if the key has no lock
// index or lease to preserve, and its flags stay the same.
func (c *call) compareAndSwap(op *kvOperation) (any, error) {
	key := c.keyLayout.kvKey(op.Key)
	hasExpectedMetadata := client.IfMissing(key + metadataSuffix)
	if op.Index != 0 && op.Flags != 0 {
		hasExpectedMetadata = client.IfValue(key+metadataSuffix, client.Equal, encodeJSON(keyMeta{Flags: op.Flags}))
	}
	conditions := []client.Compare{
		client.IfModRevision(key, client.Equal, op.Index),
		client.IfLease(key, client.Equal, 0),
		hasExpectedMetadata,
	}

	committed, snap, err := c.commitOrRead(c.spanOf(op), conditions, PutOps(key, op.Value, op.Flags))
	switch {
	case errors.Is(err, client.ErrQuota) && !errors.Is(err, client.ErrOutcomeUnknown):
		// A stale index must yield false even with a full quota, so that the release of a semaphore is retried.
		return c.executeSingle(op)
	case committed || err != nil:
		return committed, err
	}
	return c.executeFrom(op, snap, nil /* session */)
}

// acquire executes a put with ?acquire=. The write needs the key's lock index and the session's leases, so it has to follow a
// read, which returns both.
func (c *call) acquire(op *kvOperation) (any, error) {
	keys := c.spanOf(op)
	res, err := c.client.Txn(c.ctx, client.Txn{Then: []client.Op{
		client.OpRange(client.From(keys.from), client.To(keys.to)),
		client.OpGet(c.keyLayout.sessionKey(op.Session)),
	}})
	if err != nil {
		return nil, err
	}

	snap, err := c.snapshotFrom(keys, res)
	if err != nil {
		return nil, err
	}
	return c.executeFrom(op, snap, res.Results[1].KV)
}

// executeFrom executes an operation whose key has been read. session is the record of its session, if that has been read too.
//
// The transaction fails if others have written the key since it was read. It then returns the present state of the key,
// from which the next attempt starts. So if many callers compete for a lock, the losers need not read the key again to learn
// that it is held.
func (c *call) executeFrom(op *kvOperation, snap snapshot, session *client.KeyValue) (any, error) {
	keys := c.spanOf(op)
	for {
		unchanged := client.IfNoneNewer(snap.revision, client.From(keys.from), client.To(keys.to)).Exactly(uint64(len(snap.kvs)))
		tx := &optimisticTxn{call: c, alreadyRead: session, If: []client.Compare{unchanged}}
		_, rejection, err := c.newTxnKey(tx, op.Key, snap.kvs).execute(op)
		if err != nil || rejection != "" || len(tx.Then) == 0 {
			return rejection == "", err
		}

		committed, current, err := c.commitOrRead(keys, tx.If, tx.Then)
		if committed || err != nil {
			return committed, err
		}
		snap = current
		session = nil // it may have ended
	}
}

// commitOrRead commits writes if the conditions hold, and otherwise returns the current state of keys.
func (c *call) commitOrRead(keys span, conditions []client.Compare, writes []client.Op) (committed bool, current snapshot, err error) {
	res, err := c.client.Txn(c.ctx, client.Txn{
		If:   conditions,
		Then: writes,
		Else: []client.Op{client.OpRange(client.From(keys.from), client.To(keys.to))},
	})
	switch {
	case errors.Is(err, client.ErrLeaseNotFound): // the session ended after it was read
		current, err = c.readKeys(keys)
	case err == nil && !res.Succeeded:
		current, err = c.snapshotFrom(keys, res)
	}
	return res.Succeeded, current, err
}

// snapshotFrom returns the keys that the first operation of a transaction has read. If that result is incomplete, it reads
// them again.
func (c *call) snapshotFrom(keys span, res client.TxnResult) (snapshot, error) {
	read := res.Results[0]
	if read.More || read.Err != nil {
		return c.readKeys(keys)
	}
	return snapshot{kvs: read.KVs, revision: res.Revision}, nil
}

func (c *call) spanOf(op *kvOperation) span { return suffixedKeySpan(c.keyLayout.kvKey(op.Key)) }

// optimisticTxn collects the conditions and writes for a single client.Txn. Each further key that the operation reads
// becomes a condition.
type optimisticTxn struct {
	*call
	alreadyRead *client.KeyValue // a key that Get need not read again, or nil
	If          []client.Compare
	Then        []client.Op
}

func (t *optimisticTxn) Get(key string) (kv client.KeyValue, err error) {
	if t.alreadyRead != nil && t.alreadyRead.Key == key {
		kv = *t.alreadyRead
	} else {
		kv, err = t.client.Get(t.ctx, key)
	}
	if err == nil {
		t.If = append(t.If, client.IfModRevision(key, client.Equal, kv.ModRevision))
	}
	return kv, err
}

func (t *optimisticTxn) Put(key string, value []byte, opts ...client.PutOption) error {
	t.Then = append(t.Then, client.OpPut(key, value, opts...))
	return nil
}

func (t *optimisticTxn) Delete(key string) error {
	t.Then = append(t.Then, client.OpDelete(key))
	return nil
}
