package web

import (
	"net/http"
	"strings"
	"sync"
	"testing"
)

// TestDefaultWatchStart: next to a busy writer, a watch without a start begins with an ID and then a whole transaction, and delivers
// a write that follows its headers.
func TestDefaultWatchStart(t *testing.T) {
	addr := startNode(t, nil)
	const txn = `{"then":[{"put":{"key":"w/1","text":"1"}},{"put":{"key":"w/2","text":"1"}},{"put":{"key":"w/3","text":"1"}},{"put":{"key":"w/4","text":"1"}}]}`
	done := make(chan struct{})
	var writer sync.WaitGroup
	defer writer.Wait()
	defer close(done)
	writer.Go(func() {
		for {
			select {
			case <-done:
				return
			default:
				call(t, http.MethodPost, addr, "/v1/txn", txn)
			}
		}
	})

	for range 30 {
		reader := watch(t, addr, "prefix=w/")
		reader.Scan()
		if !strings.HasPrefix(reader.Text(), "id: ") || !strings.Contains(reader.Text(), "event: progress") {
			t.Fatalf("got the first event %q, want progress with an ID", reader.Text())
		}
		changes := 1
		for reader.next(t)["id"] == "" {
			changes++
		}
		if changes != 4 {
			t.Errorf("got %d changes of the first transaction, want 4", changes)
		}
		if err := reader.close(); err != nil {
			t.Fatal(err)
		}
	}

	reader := watch(t, addr, "key=reply")
	call(t, http.MethodPut, addr, "/v1/keys/reply", "done").wantStatus(t, http.StatusOK)
	if e := reader.next(t); e["event"] != "put" {
		t.Errorf("got %v, want the put after the headers", e)
	}
}
