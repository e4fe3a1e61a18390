package watch

import (
	"testing"
	"testing/synctest"
)

// TestOthersClosedWhileSending: the tracker closes a revision on the other shards while a feed is still sending its changes
// up to there. The client learns about these shards immediately, not at the next write.
func TestOthersClosedWhileSending(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dispatchers := NewDispatchers(nil)
		dispatchers.closedRevisions.requestedRevision, dispatchers.closedRevisions.closedRevision = 7, 7
		s := &sender{feed: &feed{stream: dispatchers.NewStream(nil, Account{})}, unsyncedWatches: newWatchIndex(), otherShardsReportRevision: 7}
		s.waitForWork(t.Context(), nil) // if it waited for ever, synctest would report a deadlock
	})
}
