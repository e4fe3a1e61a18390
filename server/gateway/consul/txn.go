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

// A Consul transaction is a list of operations on keys and on the catalog, which take effect together or not at all.
// executeTxn runs them in order inside an optimistic kvd transaction, which starts over after a conflict. Two or more
// operations that all just read keys run on a snapshot instead (see transact). An operation can fail in two ways:
//
//   - It is rejected with an httpError, for example because its index is stale. The remaining operations still run, so
//     that the response lists every rejection, but nothing is committed.
//   - Any other error ends the attempt immediately.
//
// Consul's indexes are kvd revisions. The revision of a write is unknown until the commit, so executeTxn fills it into
// the results afterwards.

// maxOperations is Consul's limit for a transaction.
const maxOperations = 128

// rejectedOperation reports which operation of a transaction failed its condition, and why.
type rejectedOperation struct {
	OpIndex int
	What    string
}

// txnOperation is an operation of a transaction. Exactly one field is set.
type txnOperation struct {
	KV *struct {
		kvOperation
		tenancyFields
	}
	Node *struct {
		Verb string
		Node struct {
			catalogNode
			tenancyFields
		}
	}
	Service *struct {
		Verb    string
		Node    string
		Service txnService
	}
	Check *struct {
		Verb  string
		Check struct {
			check
			tenancyFields
		}
	}
}

// txnService is a service in a transaction. Unlike PUT /v1/agent/service/register, Consul accepts the fields of
// tenancyFields here.
type txnService struct{ serviceDefinition }

func (s *txnService) UnmarshalJSON(data []byte) error {
	type plain serviceDefinition
	return decodeStrict(data, &struct {
		*plain
		tenancyFields
	}{plain: (*plain)(&s.serviceDefinition)})
}

// txnResult is the result of one operation.
type txnResult struct {
	KV      *entry         `json:",omitempty"`
	Node    *catalogNode   `json:",omitempty"`
	Service *healthService `json:",omitempty"`
	Check   *check         `json:",omitempty"`

	// created and modified point to the result's indexes. After the commit, any that is still 0 is set to the transaction's
	// revision.
	created, modified *uint64
}

var errOperationRejected = errors.New("an operation was rejected")

// txn executes PUT /v1/txn.
func (c *call) txn() (any, error) {
	var ops []txnOperation
	if err := c.decodeStrictBody(&ops); err != nil {
		return nil, err
	}

	if len(ops) > maxOperations {
		text := fmt.Sprintf("Transaction contains too many operations (%d > %d)", len(ops), maxOperations)
		return nil, &httpError{http.StatusRequestEntityTooLarge, text}
	}
	for _, op := range ops {
		if op.KV == nil {
			continue
		}
		if n := len(op.KV.Value); n > maxValueBytes {
			text := fmt.Sprintf("Value for key %q is too large (%d > %d bytes)", op.KV.Key, n, maxValueBytes)
			return nil, &httpError{http.StatusRequestEntityTooLarge, text}
		}
		// An empty key is allowed as a prefix, which matches all keys.
		if err := checkKey(op.KV.Key); err != nil && op.KV.Key != "" {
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
		// The transaction may be retried, so discard the state of any earlier attempt.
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

// transact calls execute in a transaction, and returns its revision. Several read-only key operations run on a snapshot
// instead, so that concurrent writes cannot starve them.
func (c *call) transact(ops []txnOperation, execute func(rangeTxn) error) (uint64, error) {
	needsTxn := func(op txnOperation) bool { return op.KV == nil || !slices.Contains(readOnlyVerbs, op.KV.Verb) }
	if len(ops) < 2 || slices.ContainsFunc(ops, needsTxn) {
		return c.client.Transact(c.ctx, func(tx *client.Tx) error { return execute(tx) })
	}

	firstKey := c.keyLayout.kvKey(ops[0].KV.Key)
	revision, err := clusterRevision(c.ctx, c.client, suffixedKeySpan(firstKey))
	if err != nil {
		return 0, err
	}
	return revision, execute(gateway.NewSnapshot(c.ctx, c.client, revision))
}

var readOnlyVerbs = []string{"get", "get-tree", "get-or-empty", "check-index", "check-session", "check-not-exists"}

// executeTxnOperation executes an operation and returns its results. An httpError rejects the operation; any other
// error ends the transaction.
func (c *call) executeTxnOperation(catalog *catalogTx, req *txnOperation) (results []*txnResult, err error) {
	var op catalogOperation
	switch {
	case req.KV != nil:
		entries, rejection, err := c.executeKV(catalog.tx, &req.KV.kvOperation)
		if rejection != "" {
			err = serverError("%s", rejection)
		}
		for _, e := range entries {
			results = append(results, &txnResult{KV: e, created: &e.CreateIndex, modified: &e.ModifyIndex})
		}
		return results, err
	case req.Node != nil:
		op = &nodeOperation{req.Node.Verb, req.Node.Node.catalogNode}
	case req.Service != nil:
		op = &serviceOperation{req.Service.Verb, req.Service.Node, req.Service.Service.serviceDefinition}
	case req.Check != nil:
		op = &checkOperation{req.Check.Verb, req.Check.Check.check}
	default:
		return nil, serverError("unknown operation type")
	}

	r, err := catalog.executeOperation(op)
	if r == nil || err != nil {
		return nil, err
	}
	return []*txnResult{r}, nil
}

// executeKV executes a key operation and returns the entries for the response. Like Consul, it omits their values unless
// the operation is a read.
func (c *call) executeKV(tx rangeTxn, op *kvOperation) (results []*entry, rejection string, err error) {
	switch op.Verb {
	case "get-tree":
		results, err = c.readTreeIn(tx, op.Key)
		return results, "", err
	case "delete-tree":
		entries, err := c.readTreeIn(tx, op.Key)
		if err != nil {
			return nil, "", err
		}
		for _, e := range entries {
			if _, _, err := c.executeKV(tx, &kvOperation{Verb: "delete", Key: e.Key}); err != nil {
				return nil, "", err
			}
		}
		return nil, "", nil
	}

	if err := checkKey(op.Key); err != nil {
		return nil, "", err
	}
	kvs, err := c.readChargedIn(tx, suffixedKeySpan(c.keyLayout.kvKey(op.Key)))
	if err != nil {
		return nil, "", err
	}

	e, rejection, err := c.newTxnKey(tx, op.Key, kvs).execute(op)
	if e == nil || rejection != "" || err != nil {
		return nil, rejection, err
	}
	if op.Verb != "get" && op.Verb != "get-or-empty" {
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
