package consul

import (
	"cmp"
	"errors"
	"fmt"
	"net/http"
	"slices"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/server/gateway"
)

// A Consul transaction is a list of operations on keys and on the catalog, which take effect together or not at all.
// executeTxn runs them in order inside an optimistic kvd transaction, which starts over after a conflict. Operations that all
// just read keys run on a snapshot instead (see transact). Either way, their reads are first fetched together (see readahead.go).
// An operation can fail in two ways:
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

	out, err := c.executeTxn(ops)
	if errors.Is(err, errOperationRejected) {
		return c.respondWithConflict(out.rejected)
	}
	if err != nil {
		return nil, explainLargeTree(ops, err)
	}
	c.setIndex(out.revision)
	return map[string]any{"Results": out.results, "Errors": nil}, nil
}

// txnOutcome is the outcome of a transaction. After errOperationRejected, only rejected is valid.
type txnOutcome struct {
	revision uint64
	results  []*txnResult
	rejected []rejectedOperation
}

// txnAttempt is one attempt at a transaction.
type txnAttempt struct {
	*catalogTx
	ops []txnOperation
}

// executeTxn executes checked operations. If their results do not fit into memory, it fails before it commits.
func (c *call) executeTxn(ops []txnOperation) (out txnOutcome, _ error) {
	usesCatalog := false
	execute := func(tx *client.Tx) (err error) {
		// The transaction may be retried, so discard the charges of any earlier attempt.
		c.responseWriter.Response.Restart()
		t := txnAttempt{catalogTx: c.catalogIn(tx), ops: ops}
		out, err = t.execute()
		usesCatalog = t.dir != nil
		return err
	}
	err := c.responseWriter.Collect(c.ctx, func() error {
		revision, err := c.transact(ops, execute)
		out.revision = revision
		if err != nil {
			out.results = nil // before Collect waits for memory
		}
		return err
	})
	if err != nil {
		return out, err
	}

	for _, r := range out.results {
		*r.modified = cmp.Or(*r.modified, out.revision)
		*r.created = cmp.Or(*r.created, out.revision)
	}
	if usesCatalog {
		c.recordWrite(out.revision)
	}
	return out, nil
}

func (t *txnAttempt) execute() (txnOutcome, error) {
	if err := t.readAhead(); err != nil {
		return txnOutcome{}, err
	}

	out := txnOutcome{results: []*txnResult{}}
	for i := range t.ops {
		results, err := t.executeTxnOperation(&t.ops[i])
		if httpErr := new(httpError); errors.As(err, &httpErr) {
			out.rejected = append(out.rejected, rejectedOperation{i, httpErr.text})
		} else if err != nil {
			return txnOutcome{}, err
		}
		out.results = append(out.results, results...)
	}
	if len(out.rejected) > 0 {
		return out, errOperationRejected
	}
	if t.client.Internal().WriteCount(t.tx) > client.MaxTxnOps {
		return txnOutcome{}, errTooManyRecords
	}
	return out, nil
}

// transact calls execute in a transaction, and returns its revision. Read-only key operations run on a snapshot instead, so that
// concurrent writes cannot starve them.
func (c *call) transact(ops []txnOperation, execute func(*client.Tx) error) (uint64, error) {
	needsTxn := func(op txnOperation) bool { return op.KV == nil || !slices.Contains(readOnlyVerbs, op.KV.Verb) }
	if len(ops) == 0 || slices.ContainsFunc(ops, needsTxn) {
		return c.client.Transact(c.ctx, execute)
	}

	firstKey := c.keyLayout.kvKey(ops[0].KV.Key)
	revision, err := clusterRevision(c.ctx, c.client, suffixedKeySpan(firstKey))
	if err != nil {
		return 0, err
	}
	return revision, execute(c.client.Internal().ReadOnlyTx(c.ctx, revision))
}

var readOnlyVerbs = []string{"get", "get-tree", "get-or-empty", "check-index", "check-session", "check-not-exists"}

// onCatalog returns the operation if it is one on the catalog, and otherwise nil.
func (req *txnOperation) onCatalog() catalogOperation {
	switch {
	case req.KV != nil:
	case req.Node != nil:
		return &nodeOperation{req.Node.Verb, req.Node.Node.catalogNode}
	case req.Service != nil:
		return &serviceOperation{req.Service.Verb, req.Service.Node, req.Service.Service.serviceDefinition}
	case req.Check != nil:
		return &checkOperation{req.Check.Verb, req.Check.Check.check}
	}
	return nil
}

// executeTxnOperation executes an operation and returns its results. An httpError rejects the operation; any other
// error ends the transaction.
func (t *txnAttempt) executeTxnOperation(req *txnOperation) (results []*txnResult, err error) {
	if req.KV != nil {
		entries, rejection, err := t.executeKV(&req.KV.kvOperation)
		if rejection != "" {
			err = serverError("%s", rejection)
		}
		for _, e := range entries {
			results = append(results, &txnResult{KV: e, created: &e.CreateIndex, modified: &e.ModifyIndex})
		}
		return results, err
	}

	op := req.onCatalog()
	if op == nil {
		return nil, serverError("unknown operation type")
	}
	r, err := t.executeOperation(op)
	if r == nil || err != nil {
		return nil, err
	}
	return []*txnResult{r}, nil
}

// returnsValue reports whether the result of an operation on one key has its value. As in Consul, only those of reads do.
func (op *kvOperation) returnsValue() bool { return op.Verb == "get" || op.Verb == "get-or-empty" }

// executeKV executes a key operation and returns the entries for the response.
func (t *txnAttempt) executeKV(op *kvOperation) (results []*entry, rejection string, err error) {
	switch op.Verb {
	case verbGetTree:
		results, err = t.getTree(op.Key)
		return results, "", err
	case verbDeleteTree:
		return nil, "", t.deleteTree(op.Key)
	}

	if err := checkKey(op.Key); err != nil {
		return nil, "", err
	}
	kvs, err := t.readRecords(op)
	if err != nil {
		return nil, "", err
	}

	e, rejection, err := t.newTxnKey(t.tx, op.Key, kvs).execute(op)
	if e == nil || rejection != "" || err != nil {
		return nil, rejection, err
	}
	if !op.returnsValue() {
		e.Value = nil
	}
	return []*entry{e}, "", nil
}

// recordSuffixes lead to all records of a key, in order.
var recordSuffixes = []string{"", lockHolderSuffix, lockDelaySuffix, metadataSuffix}

// readRecords returns the records of an operation's key, and charges them to the response.
func (t *txnAttempt) readRecords(op *kvOperation) (kvs []client.KeyValue, _ error) {
	for _, suffix := range recordSuffixes {
		get := (*client.Tx).Get
		if suffix == "" && !op.returnsValue() {
			get = t.client.Internal().Stat
		}
		kv, err := get(t.tx, t.keyLayout.kvKey(op.Key)+suffix)
		if errors.Is(err, client.ErrNotFound) {
			continue
		}
		if err != nil {
			return nil, err
		}
		if err := t.charge(&kv); err != nil {
			return nil, err
		}
		kvs = append(kvs, kv)
	}
	return kvs, nil
}

// charge charges a key that may become part of the response.
func (t *txnAttempt) charge(kv *client.KeyValue) error {
	return t.responseWriter.Response.Add(keyCopies * gateway.SizeOf(kv))
}
