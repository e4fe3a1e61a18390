package consul

import (
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/memory"
)

// A transaction deletes a tree record by record, so that its later operations see the result. The tree has to fit into one kvd transaction.

const (
	verbGetTree    = "get-tree"
	verbDeleteTree = "delete-tree"

	// tooManyRecords is the size at which a transaction stops reading a tree that it deletes.
	tooManyRecords = client.MaxTxnKeys + 1
)

func (t *txnAttempt) getTree(name string) ([]*entry, error) {
	tree := prefixSpan(t.keyLayout.kvKey(name))
	var kvs []client.KeyValue
	for kv, err := range t.tx.Range(client.From(tree.from), client.To(tree.to)) {
		if err != nil {
			return nil, err
		}
		if err := t.charge(&kv); err != nil {
			return nil, err
		}
		kvs = append(kvs, kv)
	}
	return decodeEntries(t.keyLayout.kvKey(""), kvs), nil
}

// deleteTree deletes all keys with a prefix. As with a single delete, the lock delays of lost locks stay in effect.
func (t *txnAttempt) deleteTree(name string) error {
	tree := prefixSpan(t.keyLayout.kvKey(name))
	records := 0
	holder := ""
	for kv, err := range t.tx.Range(client.From(tree.from), client.To(tree.to), client.KeysOnly()) {
		if err != nil {
			return err
		}
		records++
		if records == tooManyRecords {
			return errTooManyRecords
		}
		if err := t.charge(&kv); err != nil {
			return err
		}

		if strings.HasSuffix(kv.Key, lockHolderSuffix) && kv.Lease != 0 {
			holder = kv.Key // sorts before the lock delay
		}
		key, isDelay := strings.CutSuffix(kv.Key, lockDelaySuffix)
		if isLost := isDelay && holder != key+lockHolderSuffix; isLost {
			continue
		}
		if err := t.tx.Delete(kv.Key); err != nil {
			return err
		}
	}
	return nil
}

// explainLargeTree returns the response for a transaction that has exceeded a limit with the trees that it deletes, and otherwise err.
func explainLargeTree(ops []txnOperation, err error) error {
	deletesTree := slices.ContainsFunc(ops, func(op txnOperation) bool { return op.KV != nil && op.KV.Verb == verbDeleteTree })
	limits := []error{errTooManyRecords, client.ErrTooManyKeys, client.ErrMessageTooLarge, memory.ErrTooLarge}
	exceedsLimit := slices.ContainsFunc(limits, func(limit error) bool { return errors.Is(err, limit) })
	if !deletesTree || !exceedsLimit || errors.Is(err, client.ErrOutcomeUnknown) {
		return err
	}
	return &httpError{http.StatusRequestEntityTooLarge, fmt.Sprintf("Transaction is too large, and has changed nothing: %v. With its delete-tree, "+
		"it can write and delete %d records in %d MiB. Delete a larger tree with DELETE /v1/kv/PREFIX?recurse, which is not atomic",
		err, client.MaxTxnOps, client.MaxTxnBytes>>20)}
}
