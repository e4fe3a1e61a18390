package consulapi

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/client"
)

// fillTree writes keys below a prefix with the native client.
func (a *agent) fillTree(t *testing.T, prefix string, keys int) {
	t.Helper()
	ops := make([]client.Op, keys)
	for i := range ops {
		ops[i] = client.OpPut(fmt.Sprint("{consul/dc1}k", prefix, i), nil, client.AllowReserved())
	}
	c := a.kvdClient(t)
	for batch := range slices.Chunk(ops, 250) { // 8 MB of long keys would time out under the race detector
		if _, err := c.Txn(t.Context(), client.Txn{Then: batch}); err != nil {
			t.Fatal(err)
		}
	}
}

func kvOp(verb, key string) string { return fmt.Sprintf(`{"KV":{"Verb":%q,"Key":%q}}`, verb, key) }

// TestTxnReplacesTree: a tree is gone for the operations after its delete, and a rejected transaction deletes nothing.
func TestTxnReplacesTree(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	next := a.createSession(t, "")
	const tree = "tree/"
	a.fillTree(t, tree, 1000)
	lost, holder := a.createSession(t, ""), a.createSession(t, "")
	a.tryLock(t, tree+"lost", lost)
	a.tryLock(t, tree+"held", holder)
	a.put(t, "/session/destroy/"+lost, "")

	a.txn(t, http.StatusConflict, kvOp("delete-tree", tree), kvOp("get", tree+"5"))
	a.getEntry(t, tree+"6")

	ops := []string{kvOp("set", tree+"early"), kvOp("delete-tree", tree), kvOp("check-not-exists", tree+"7"), kvOp("set", tree+"held")}
	got := a.txn(t, http.StatusOK, append(ops, kvOp("set", tree+"100"), kvOp("get-tree", tree+"10"))...)
	if len(got.Results) != 4 || got.Results[3].KV.Key != tree+"100" {
		t.Errorf("%s: got the results %+v, want three sets and the new key", tree, got.Results)
	}
	a.get(t, "/kv/"+tree+"?keys").wantStatus(t, http.StatusOK, fmt.Sprintf(`["%[1]s100","%[1]sheld"]`, tree))
	for key, want := range map[string]string{"lost": "false", "held": "true"} {
		if got := a.tryLock(t, tree+key, next); got != want {
			t.Errorf("%s%s: another session gets %s, want %s", tree, key, got, want)
		}
	}
}

// TestTxnDeletesTreeAtomically: a tree that fits into a transaction is deleted at one revision.
func TestTxnDeletesTreeAtomically(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	const keys = 9000
	a.fillTree(t, "tree/", keys)
	revision := a.txn(t, http.StatusOK, kvOp("delete-tree", "tree/"), kvOp("set", "other")).Results[0].KV.ModifyIndex

	c := a.kvdClient(t)
	for at, want := range map[uint64]uint64{revision - 1: keys, revision: 0} {
		if got, err := c.Count(t.Context(), client.Prefix("{consul/dc1}ktree/"), client.AtRevision(at)); got.Count != want || err != nil {
			t.Errorf("got %d keys (%v) at revision %d, want %d", got.Count, err, at, want)
		}
	}
}

// TestTxnRejectsLargeTree: a transaction that cannot be atomic changes nothing, and names the limit and the alternative.
func TestTxnRejectsLargeTree(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	// The first tree fits only without the set, and the last one has few but long keys.
	for tree, keys := range map[string]int{"a/": client.MaxTxnOps, "b/": client.MaxTxnOps + 1, strings.Repeat("c", 4000): 2100} {
		a.fillTree(t, tree, keys)
		resp := a.call(t, http.MethodPut, "/txn", "["+kvOp("set", "other")+","+kvOp("delete-tree", tree)+"]")
		resp.wantStatus(t, http.StatusRequestEntityTooLarge, "10000 records in 8 MiB", "DELETE /v1/kv/PREFIX?recurse")
		a.get(t, "/kv/other").wantStatus(t, http.StatusNotFound)
		if got, err := a.kvdClient(t).Count(t.Context(), client.Prefix("{consul/dc1}k"+tree)); got.Count != uint64(keys) || err != nil {
			t.Errorf("%.10s: got %d keys (%v), want %d", tree, got.Count, err, keys)
		}
	}
	a.txn(t, http.StatusOK, kvOp("delete-tree", "a/"))
}

// TestDirectoryBehindLockDelay: the lock delay of a deleted key neither hides its directory, nor keeps an empty one in a list.
func TestDirectoryBehindLockDelay(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	for _, key := range []string{"a/1", "a/2", "b?flags=7", "c/2", "e/1"} {
		a.put(t, "/kv/"+key, "")
	}
	want := func() { a.get(t, "/kv/?keys&separator=/").wantStatus(t, http.StatusOK, `["a/","b","c/","e/"]`) }
	want()

	session := a.createSession(t, `{"Behavior": "delete"}`)
	for _, key := range []string{"b0", "c/1", "d/1"} {
		a.tryLock(t, key, session)
	}
	a.put(t, "/session/destroy/"+session, "")
	want()
	a.get(t, "/kv/d?keys&separator=/").wantStatus(t, http.StatusNotFound)
}
