package consulapi

import (
	"fmt"
	"net/http"
	"testing"
)

// TestDeleteKeepsLockDelay: however a key is deleted, its lock delay goes on if its lock was lost. If the key is locked,
// its lock ends with it, and the next session can lock the key immediately.
func TestDeleteKeepsLockDelay(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	next := a.createSession(t, "")
	for i, remove := range []func(key string){
		func(key string) { a.call(t, http.MethodDelete, "/kv/"+key, "").wantStatus(t, http.StatusOK) },
		func(key string) { a.call(t, http.MethodDelete, "/kv/"+key+"?recurse", "").wantStatus(t, http.StatusOK) },
		func(key string) { a.put(t, "/txn", `[{"KV":{"Verb":"delete-tree","Key":"`+key+`"}}]`) },
	} {
		tree := fmt.Sprintf("app%d/", i)
		lost, holder := a.createSession(t, ""), a.createSession(t, "")
		a.put(t, "/kv/"+tree+"a", "1")
		a.tryLock(t, tree+"held", holder)
		a.tryLock(t, tree+"lost", lost)
		a.put(t, "/kv/"+tree+"z?flags=1", "1")
		a.put(t, "/session/destroy/"+lost, "")

		if i == 0 {
			for _, key := range []string{"a", "held", "lost", "z"} {
				remove(tree + key)
			}
		} else {
			remove(tree)
		}

		a.get(t, "/kv/"+tree+"?keys").wantStatus(t, http.StatusNotFound)
		for key, want := range map[string]string{"lost": "false", "held": "true"} {
			if got := a.tryLock(t, tree+key, next); got != want {
				t.Errorf("%s%s: another session gets %s, want %s", tree, key, got, want)
			}
		}
	}
}
