package web

import (
	"net/http"
	"slices"
	"strings"
	"testing"
)

// unfencedOperations manage leases, locks, latches and deliveries, which do not depend on a lock that the caller holds. A batch has
// the fences of each transaction in its body, and findConflict only reads.
const unfencedOperations = "executeTxnBatch findConflict issueIdempotencyKey acquireLatch releaseLatch grantLease renewLease revokeLease " +
	"acquireLock releaseLock popMessage popMessages settleMessages ackMessage nackMessage releaseMessage renewMessage popFromQueues settleInQueues"

// TestEveryWriteTakesFences: every other operation that is not a read succeeds with the holder's token, and fails with a stale one.
func TestEveryWriteTakesFences(t *testing.T) {
	t.Parallel()
	f := &fixture{t: t, addr: startNode(t, nil)}
	_, operations := describeOperations(t, f.addr)
	for id, op := range operations {
		if op.method == http.MethodGet || slices.Contains(strings.Fields(unfencedOperations), id) {
			continue
		}

		_, stale, _ := requestsFor(id, "fence")
		if status, result, _ := f.observe(op.method, stale); status != http.StatusPreconditionFailed || !strings.Contains(result, `"fenced"`) {
			t.Errorf("%s with a stale token: got %.200s, want 412 with the reason fenced", id, result)
		}
		if status, result, _ := f.observe(op.method, strings.Replace(stale, "held=1", "held=$TOKEN", 1)); status != http.StatusOK {
			t.Errorf("%s with the holder's token: got %.200s, want 200", id, result)
		}
	}
}
