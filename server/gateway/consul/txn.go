package consul

import (
	"cmp"
	"errors"
	"fmt"
	"iter"
	"net/http"
	"slices"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/server/gateway"
)

// maxOperations is Consul's limit for a transaction.
const maxOperations = 128

// rejectedOperation names an operation of a transaction whose condition does not hold, and explains it.
type rejectedOperation struct {
	OpIndex int
	What    string
}

// txnOperation is an operation of a transaction. Exactly one field is set.
type txnOperation struct {
	KV *struct {
		kvOperation
		ignoredOwner
	}
	Node *struct {
		Verb string
		Node struct {
			catalogNode
			ignoredOwner
		}
	}
	Service *struct {
		Verb, Node string
		Service    txnService
	}
	Check *struct {
		Verb  string
		Check struct {
			check
			ignoredOwner
		}
	}
}

// ignoredOwner has fields that operations may contain. As in Consul's free edition, they have no effect.
type ignoredOwner struct{ Namespace, Partition, PeerName string }

// txnService is a service in a transaction. Unlike PUT /v1/agent/service/register, Consul accepts the fields of
// ignoredOwner here.
type txnService struct{ serviceDefinition }

func (s *txnService) UnmarshalJSON(data []byte) error {
	type plain serviceDefinition
	return decodeStrict(data, &struct {
		*plain
		ignoredOwner
	}{plain: (*plain)(&s.serviceDefinition)})
}

// txnResult is the result of one operation.
type txnResult struct {
	KV      *entry         `json:",omitempty"`
	Node    *catalogNode   `json:",omitempty"`
	Service *healthService `json:",omitempty"`
	Check   *check         `json:",omitempty"`

	created, modified *uint64 // point to the indexes in the result; those that are 0 become the revision of this transaction
}

var errOperationRejected = errors.New("an operation was rejected")

// txn executes PUT /v1/txn.
func (c *call) txn() (any, error) {
	var ops []txnOperation
	if err := c.decodeStrictBody(&ops); err != nil {
		return nil, err
	}

	if len(ops) > maxOperations {
		return nil, &httpError{http.StatusRequestEntityTooLarge, fmt.Sprintf("Transaction contains too many operations (%d > %d)", len(ops), maxOperations)}
	}
	for _, o := range ops {
		if o.KV == nil {
			continue
		}
		if n := len(o.KV.Value); n > maxValueBytes {
			return nil, &httpError{http.StatusRequestEntityTooLarge, fmt.Sprintf("Value for key %q is too large (%d > %d bytes)", o.KV.Key, n, maxValueBytes)}
		}
		if err := checkKey(o.KV.Key); err != nil && o.KV.Key != "" { // an empty prefix stands for all keys
			return nil, err
		}
	}

	var resp any
	err := c.responseWriter.Collect(c.ctx, func() (err error) {
		resp, err = c.executeTxn(ops)
		return err
	})
	return resp, err
}

// executeTxn executes checked operations. If their results do not fit into memory, it fails before it commits.
func (c *call) executeTxn(ops []txnOperation) (any, error) {
	var rejected []rejectedOperation
	results := []*txnResult{}
	var catalog *catalogTx
	revision, err := c.transact(ops, func(tx rangeTxn) error {
		c.responseWriter.Response.Restart()
		rejected = nil
		results = results[:0]
		catalog = c.catalogIn(tx)

		for i := range ops {
			opResults, err := c.executeTxnOperation(catalog, &ops[i])
			if httpErr := new(httpError); errors.As(err, &httpErr) {
				rejected = append(rejected, rejectedOperation{i, httpErr.text})
			} else if err != nil {
				return err
			}
			results = append(results, opResults...)
		}
		if len(rejected) > 0 {
			return errOperationRejected
		}
		return nil
	})
	if errors.Is(err, errOperationRejected) {
		return c.respondWithConflict(rejected)
	}
	if err != nil {
		return nil, err
	}

	for _, r := range results {
		*r.modified = cmp.Or(*r.modified, revision)
		*r.created = cmp.Or(*r.created, revision)
	}
	if catalog.dir != nil {
		c.recordWrite(revision)
	}
	c.setIndex(revision)
	return map[string]any{"Results": results, "Errors": nil}, nil
}

// rangeTxn is a client.Tx, or a gateway.Snapshot if no operation writes.
type rangeTxn interface {
	kvTxn
	Range(opts ...client.RangeOption) iter.Seq2[client.KeyValue, error]
}

// transact calls execute in a transaction that is suitable for the operations, and returns its revision.
func (c *call) transact(in []txnOperation, execute func(rangeTxn) error) (uint64, error) {
	if len(in) < 2 || slices.ContainsFunc(in, func(o txnOperation) bool { return o.KV == nil || !slices.Contains(readOnlyVerbs, o.KV.Verb) }) {
		return c.client.Transact(c.ctx, func(tx *client.Tx) error { return execute(tx) })
	}

	revision, err := clusterRevision(c.ctx, c.client, suffixedKeySpan(c.keyLayout.kvKey(in[0].KV.Key)))
	if err != nil {
		return 0, err
	}
	return revision, execute(gateway.NewSnapshot(c.ctx, c.client, revision))
}

var readOnlyVerbs = []string{"get", "get-tree", "get-or-empty", "check-index", "check-session", "check-not-exists"}

// executeTxnOperation executes an operation and returns its results. An httpError rejects the operation; any other
// error ends the transaction.
func (c *call) executeTxnOperation(catalog *catalogTx, o *txnOperation) (results []*txnResult, err error) {
	var op catalogOperation
	switch {
	case o.KV != nil:
		entries, rejection, err := c.executeKV(catalog.tx, &o.KV.kvOperation)
		if rejection != "" {
			err = serverError("%s", rejection)
		}
		for _, e := range entries {
			results = append(results, &txnResult{KV: e, created: &e.CreateIndex, modified: &e.ModifyIndex})
		}
		return results, err
	case o.Node != nil:
		op = &nodeOperation{o.Node.Verb, o.Node.Node.catalogNode}
	case o.Service != nil:
		op = &serviceOperation{o.Service.Verb, o.Service.Node, o.Service.Service.serviceDefinition}
	case o.Check != nil:
		op = &checkOperation{o.Check.Verb, o.Check.Check.check}
	default:
		return nil, serverError("unknown operation type")
	}

	r, err := catalog.executeOperation(op)
	if r == nil || err != nil {
		return nil, err
	}
	return []*txnResult{r}, nil
}

// executeKV executes an operation on keys and returns the entries to show. Like Consul, it leaves out their values
// unless the operation is a read.
func (c *call) executeKV(tx rangeTxn, o *kvOperation) (results []*entry, rejection string, err error) {
	switch o.Verb {
	case "get-tree":
		results, err = c.readTreeIn(tx, o.Key)
		return results, "", err
	case "delete-tree":
		entries, err := c.readTreeIn(tx, o.Key)
		for _, e := range entries {
			if err == nil {
				_, _, err = c.executeKV(tx, &kvOperation{Verb: "delete", Key: e.Key})
			}
		}
		return nil, "", err
	}

	if err := checkKey(o.Key); err != nil {
		return nil, "", err
	}
	kvs, err := c.readChargedIn(tx, suffixedKeySpan(c.keyLayout.kvKey(o.Key)))
	if err != nil {
		return nil, "", err
	}

	e, rejection, err := c.newTxnKey(tx, o.Key, kvs).execute(o)
	if e == nil || rejection != "" || err != nil {
		return nil, rejection, err
	}
	if o.Verb != "get" && o.Verb != "get-or-empty" {
		e.Value = nil
	}
	return []*entry{e}, "", nil
}

func (c *call) readTreeIn(tx rangeTxn, name string) ([]*entry, error) {
	kvs, err := c.readChargedIn(tx, prefixSpan(c.keyLayout.kvKey(name)))
	return decodeEntries(c.keyLayout.kvKey(""), kvs), err
}

// readChargedIn is readRangeIn for keys that may become part of the response.
func (c *call) readChargedIn(tx rangeTxn, keys span) (kvs []client.KeyValue, err error) {
	for kv, err := range tx.Range(client.From(keys.from), client.To(keys.to)) {
		if err != nil {
			return nil, err
		}
		if err := c.responseWriter.Response.Add(keyCopies * gateway.SizeOf(&kv)); err != nil {
			return nil, err
		}
		kvs = append(kvs, kv)
	}
	return kvs, nil
}

func readRangeIn(tx rangeTxn, keys span) (kvs []client.KeyValue, err error) {
	for kv, err := range tx.Range(client.From(keys.from), client.To(keys.to)) {
		if err != nil {
			return nil, err
		}
		kvs = append(kvs, kv)
	}
	return kvs, nil
}
