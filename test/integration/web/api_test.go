package web

import (
	"bufio"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/internal/jsonapi"
)

// TestKeys: keys and values of any bytes can be put, read and deleted.
func TestKeys(t *testing.T) {
	addr := startNode(t, nil)
	for _, key := range []string{"greeting", "config/size", "a//b", "a/../b", "/", "100%", "a b+c?d#e", "größe", "\xff\x00", "a/", "..", "history/x"} {
		path, value := "/v1/keys/"+strings.ReplaceAll(url.PathEscape(key), "%2F", "/"), "value of "+key+"\n\x00\xfe"
		if key == "/" {
			path = "/v1/keys/%2F"
		}

		call(t, http.MethodPut, addr, path, value).wantStatus(t, http.StatusOK)
		if got := call(t, http.MethodGet, addr, path, "").wantStatus(t, http.StatusOK); got.body != value {
			t.Errorf("%q has %q, want %q", key, got.body, value)
		}
		if got := call(t, http.MethodGet, addr, "/v1/keys?key="+url.QueryEscape(key), "").wantStatus(t, http.StatusOK); got.body != value {
			t.Errorf("%q as a parameter has %q, want %q", key, got.body, value)
		}

		var deleted jsonapi.DeleteResponse
		call(t, http.MethodDelete, addr, path, "").wantStatus(t, http.StatusOK).decodeInto(t, &deleted)
		if deleted.Deleted != 1 {
			t.Errorf("%q: deleted %d keys", key, deleted.Deleted)
		}
		call(t, http.MethodGet, addr, path, "").wantStatus(t, http.StatusNotFound)
	}
}

// TestConditionalWrites: If-Match and If-None-Match make writes conditional on the ETag, which is the revision.
func TestConditionalWrites(t *testing.T) {
	addr := startNode(t, nil)
	first := call(t, http.MethodPut, addr, "/v1/keys/a", "1", "If-None-Match", "*").wantStatus(t, http.StatusOK)
	call(t, http.MethodPut, addr, "/v1/keys/a", "2", "If-None-Match", "*").wantStatus(t, http.StatusPreconditionFailed)
	etag := first.Header.Get("ETag")
	call(t, http.MethodGet, addr, "/v1/keys/a", "", "If-None-Match", etag).wantStatus(t, http.StatusNotModified)
	second := call(t, http.MethodPut, addr, "/v1/keys/a", "2", "If-Match", etag).wantStatus(t, http.StatusOK)

	rejection := struct {
		Error struct{ Reason, Message string }
	}{}
	call(t, http.MethodDelete, addr, "/v1/keys/a", "", "If-Match", etag).wantStatus(t, http.StatusPreconditionFailed).decodeInto(t, &rejection)
	if rejection.Error.Reason != "condition_failed" || rejection.Error.Message == "" {
		t.Errorf("rejected with %+v", rejection)
	}
	call(t, http.MethodDelete, addr, "/v1/keys/a", "", "If-Match", second.Header.Get("ETag")).wantStatus(t, http.StatusOK)

	call(t, http.MethodPut, addr, "/v1/keys/a", "3", "If-Match", "*").wantStatus(t, http.StatusPreconditionFailed) // the key does not exist
	call(t, http.MethodDelete, addr, "/v1/keys/a", "", "If-Match", "*").wantStatus(t, http.StatusPreconditionFailed)
	call(t, http.MethodPut, addr, "/v1/keys/a", "3").wantStatus(t, http.StatusOK)
	third := call(t, http.MethodPut, addr, "/v1/keys/a", "4", "If-Match", "*").wantStatus(t, http.StatusOK).Header.Get("ETag")
	if got := call(t, http.MethodGet, addr, "/v1/keys/a", ""); got.body != "4" || got.Header.Get("ETag") != third {
		t.Errorf("the key has %q with the ETag %s, want that of the write, %s", got.body, got.Header.Get("ETag"), third)
	}

	// nginx marks the ETags of responses that it has compressed as weak.
	call(t, http.MethodGet, addr, "/v1/keys/a", "", "If-None-Match", "W/"+third).wantStatus(t, http.StatusNotModified)
	call(t, http.MethodGet, addr, "/v1/keys/a", "", "If-None-Match", `"1", W/`+third).wantStatus(t, http.StatusNotModified)
	call(t, http.MethodGet, addr, "/v1/keys/a", "", "If-None-Match", "W/"+etag).wantStatus(t, http.StatusOK)
	call(t, http.MethodPut, addr, "/v1/keys/a", "5", "If-Match", "W/"+etag).wantStatus(t, http.StatusPreconditionFailed)
	call(t, http.MethodPut, addr, "/v1/keys/a", "5", "If-Match", "W/"+third).wantStatus(t, http.StatusOK)
	call(t, http.MethodDelete, addr, "/v1/keys/a", "", "If-Match", "*").wantStatus(t, http.StatusOK)
}

// TestReadManyKeys reads keys in pages, as folders, by a part of their name, as a count, and their history.
func TestReadManyKeys(t *testing.T) {
	addr := startNode(t, nil)
	for _, key := range []string{"a", "users/1", "users/2", "users/3", "z"} {
		call(t, http.MethodPut, addr, "/v1/keys/"+key, key).wantStatus(t, http.StatusOK)
	}

	var page jsonapi.Page
	call(t, http.MethodGet, addr, "/v1/keys?prefix=users/&limit=2", "").wantStatus(t, http.StatusOK).decodeInto(t, &page)
	if len(page.KVs) != 2 || *page.KVs[1].Key != "users/2" || *page.KVs[1].Text != "users/2" || page.NextToken == "" {
		t.Fatalf("the first page is %+v", page)
	}
	next := jsonapi.Page{}
	call(t, http.MethodGet, addr, "/v1/keys?prefix=users/&limit=2&token="+url.QueryEscape(page.NextToken), "").wantStatus(t, http.StatusOK).decodeInto(t, &next)
	if len(next.KVs) != 1 || *next.KVs[0].Key != "users/3" || next.NextToken != "" {
		t.Errorf("the second page is %+v", next)
	}

	call(t, http.MethodGet, addr, "/v1/keys?count_only", "").wantStatus(t, http.StatusOK).decodeInto(t, &page)
	if page.Count != 5 {
		t.Errorf("there are %d keys", page.Count)
	}
	var staleCount jsonapi.Page
	call(t, http.MethodGet, addr, "/v1/keys?count_only&stale", "").wantStatus(t, http.StatusOK).decodeInto(t, &staleCount)
	if staleCount.StalenessMS == nil {
		t.Errorf("got the stale count %+v, want its staleness too", staleCount)
	}

	var folder jsonapi.Folder
	call(t, http.MethodGet, addr, "/v1/keys?folders&limit=2", "").wantStatus(t, http.StatusOK).decodeInto(t, &folder)
	if len(folder.Entries) != 2 || *folder.Entries[1].Key != "users/" || !folder.Entries[1].Folder || !folder.More {
		t.Errorf("the names are %+v", folder)
	}
	rest := jsonapi.Folder{}
	call(t, http.MethodGet, addr, "/v1/keys?folders&limit=2&token="+folder.NextToken, "").wantStatus(t, http.StatusOK).decodeInto(t, &rest)
	if len(rest.Entries) != 1 || *rest.Entries[0].Key != "z" || rest.More {
		t.Errorf("the names after %s are %+v", *folder.Entries[1].Key, rest)
	}

	var matches, nextMatches jsonapi.Matches
	call(t, http.MethodGet, addr, "/v1/keys?contains=rs/&limit=2", "").wantStatus(t, http.StatusOK).decodeInto(t, &matches)
	call(t, http.MethodGet, addr, "/v1/keys?contains=rs/&token="+matches.NextToken, "").wantStatus(t, http.StatusOK).decodeInto(t, &nextMatches)
	if len(nextMatches.Entries) != 1 || *nextMatches.Entries[0].Key != "users/3" || nextMatches.Searched != 2 || nextMatches.NextToken != "" {
		t.Errorf("the keys with rs/ are %+v, then %+v", matches, nextMatches)
	}

	call(t, http.MethodDelete, addr, "/v1/keys", "").wantStatus(t, http.StatusBadRequest)
	call(t, http.MethodDelete, addr, "/v1/keys?prefix=users/", "").wantStatus(t, http.StatusOK)
	var versions jsonapi.History
	call(t, http.MethodGet, addr, "/v1/history/users/1", "").wantStatus(t, http.StatusOK).decodeInto(t, &versions)
	if len(versions.Versions) != 2 || versions.Versions[0].Type != "delete" || *versions.Versions[1].Text != "users/1" {
		t.Errorf("the history is %+v", versions)
	}
}

// TestWatch: a client that reconnects with the ID of its last event misses nothing, and gets nothing twice.
func TestWatch(t *testing.T) {
	addr := startNode(t, nil)
	call(t, http.MethodPut, addr, "/v1/keys/w/0", "0").wantStatus(t, http.StatusOK)
	reader := watch(t, addr, "prefix=w/&initial")
	if e := reader.next(t); e["event"] != "put" || !strings.Contains(e["data"], `"initial":true`) {
		t.Errorf("the first event is %v", e)
	}

	txn := `{"then":[{"put":{"key":"w/1","value":"1"}},{"put":{"key":"w/2","value":"2"}}]}`
	call(t, http.MethodPost, addr, "/v1/txn", txn).wantStatus(t, http.StatusOK)
	if e := reader.next(t); e["id"] != "" {
		t.Errorf("the first event of a transaction has the ID %s, so a client that continues from there would miss the second one", e["id"])
	}
	last := reader.next(t)["id"]
	if err := reader.close(); err != nil {
		t.Fatal(err)
	}

	call(t, http.MethodDelete, addr, "/v1/keys/w/1", "").wantStatus(t, http.StatusOK)
	if e := watch(t, addr, "prefix=w/", "Last-Event-ID", last).next(t); e["event"] != "delete" || !strings.Contains(e["data"], `"w/1"`) {
		t.Errorf("after reconnecting, the first event is %v", e)
	}
}

// TestLocksAndLeases: a lock has one holder, and its token can be the fence of a write.
func TestLocksAndLeases(t *testing.T) {
	addr := startNode(t, nil)
	var held jsonapi.LockResponse
	call(t, http.MethodPost, addr, "/v1/locks/nightly?ttl=1m&owner=batch", "").wantStatus(t, http.StatusOK).decodeInto(t, &held)
	call(t, http.MethodPost, addr, "/v1/locks/nightly?ttl=1m", "").wantStatus(t, http.StatusConflict)
	call(t, http.MethodPost, addr, "/v1/locks/nightly?ttl=1m&wait=20ms", "").wantStatus(t, http.StatusConflict)
	var lock jsonapi.Lock
	call(t, http.MethodGet, addr, "/v1/locks/nightly", "").wantStatus(t, http.StatusOK).decodeInto(t, &lock)
	if len(lock.Queue) != 1 || lock.Queue[0].Owner != "batch" || lock.Queue[0].Token != held.Token {
		t.Errorf("the lock is %+v", lock)
	}
	token := lock.Queue[0].Token
	call(t, http.MethodPut, addr, "/v1/keys/report?fence=nightly="+formatUint(token), "done").wantStatus(t, http.StatusOK)
	call(t, http.MethodPost, addr, "/v1/leases/"+held.Lease, "").wantStatus(t, http.StatusOK)
	call(t, http.MethodDelete, addr, "/v1/locks/nightly?token="+formatUint(token), "").wantStatus(t, http.StatusOK)
	call(t, http.MethodPut, addr, "/v1/keys/report?fence=nightly="+formatUint(token), "late").wantStatus(t, http.StatusPreconditionFailed)

	var lease jsonapi.Lease
	call(t, http.MethodPost, addr, "/v1/leases?ttl=60", "").wantStatus(t, http.StatusOK).decodeInto(t, &lease)
	call(t, http.MethodPut, addr, "/v1/keys/session?lease="+lease.Lease, "alice").wantStatus(t, http.StatusOK)
	call(t, http.MethodDelete, addr, "/v1/leases/"+lease.Lease, "").wantStatus(t, http.StatusOK)
	call(t, http.MethodGet, addr, "/v1/keys/session", "").wantStatus(t, http.StatusNotFound)
	call(t, http.MethodDelete, addr, "/v1/leases/"+lease.Lease, "").wantStatus(t, http.StatusNotFound)

	call(t, http.MethodPost, addr, "/v1/leases?ttl=1d&lock=%7Bnight%7Dbackup", "").wantStatus(t, http.StatusOK).decodeInto(t, &lease)
	call(t, http.MethodPost, addr, "/v1/locks/%7Bnight%7Dbackup?lease="+lease.Lease, "").wantStatus(t, http.StatusOK)
	call(t, http.MethodPost, addr, "/v1/locks/%7Bnight%7Dreport?lease="+lease.Lease, "").wantStatus(t, http.StatusOK)
}

// TestQueues: a message is taken once, and acknowledged.
func TestQueues(t *testing.T) {
	addr := startNode(t, nil)
	call(t, http.MethodPost, addr, "/v1/queues/jobs%2Fresize/pop", "").wantStatus(t, http.StatusNoContent)
	call(t, http.MethodPost, addr, "/v1/queues/jobs%2Fresize?priority=3", "17.png").wantStatus(t, http.StatusOK)
	var m jsonapi.Message
	call(t, http.MethodPost, addr, "/v1/queues/jobs%2Fresize/pop?wait=1m", "").wantStatus(t, http.StatusOK).decodeInto(t, &m)
	if m.Text == nil || *m.Text != "17.png" {
		t.Fatalf("got %+v", m)
	}
	call(t, http.MethodPost, addr, "/v1/queues/jobs%2Fresize/pop", "").wantStatus(t, http.StatusNoContent)
	call(t, http.MethodDelete, addr, "/v1/queues/jobs%2Fresize/"+url.PathEscape(m.ID), "").wantStatus(t, http.StatusOK)
	var depth jsonapi.Depth
	call(t, http.MethodGet, addr, "/v1/queues/jobs%2Fresize", "").wantStatus(t, http.StatusOK).decodeInto(t, &depth)
	if depth != (jsonapi.Depth{QueueHealth: jsonapi.QueueHealth{Status: "ok"}, Revision: depth.Revision}) {
		t.Errorf("the queue has %+v", depth)
	}
}

// TestInvalidRequests: invalid requests are rejected with an error that names the mistake, and change nothing.
func TestInvalidRequests(t *testing.T) {
	addr := startNode(t, nil)
	for _, c := range []struct {
		method, path, body string
		status             int
		says               string
	}{
		{http.MethodGet, "/v1/keys?limt=5", "", http.StatusBadRequest, `limt`},
		{http.MethodPut, "/v1/keys/a?ttl=soon", "1", http.StatusBadRequest, "30s"},
		{http.MethodPut, "/v1/keys/a?ttl=0", "1", http.StatusBadRequest, "1s"},
		{http.MethodPut, "/v1/keys/a?fence=nightly", "1", http.StatusBadRequest, "LOCK=TOKEN"},
		{http.MethodPut, "/v1/keys/" + strings.Repeat("k", 5000), "1", http.StatusRequestEntityTooLarge, "4096"},
		{http.MethodPut, "/v1/keys/a", strings.Repeat("v", 3<<20), http.StatusRequestEntityTooLarge, "bytes"},
		{http.MethodPost, "/v1/keys/a", "", http.StatusBadRequest, "add"},
		{http.MethodPost, "/v1/txn", `{"then":[{"put":{"key":"a","valeu":"1"}}]}`, http.StatusBadRequest, "valeu"},
		{http.MethodPost, "/v1/txn", `{"then":[{"put":{"key":"a","value":42}}]}`, http.StatusBadRequest, "has a number where a string is expected"},
		{http.MethodPost, "/v1/txn", "then: [{put: {key: a, value: x}}]", http.StatusBadRequest, "JSON"},
		{http.MethodPatch, "/v1/keys/a", "", http.StatusBadRequest, "ttl"},
		{"PROPFIND", "/v1/keys/a", "", http.StatusMethodNotAllowed, "PUT"},
		{http.MethodGet, "/v1/kees", "", http.StatusNotFound, "openapi.yaml"},
		{http.MethodPost, "/v1/leases", "", http.StatusBadRequest, "ttl"},
		{http.MethodPost, "/v1/locks/a?lease=12", "", http.StatusNotFound, "lock=NAME"},
		{http.MethodDelete, "/v1/leases/none", "", http.StatusBadRequest, "none"},
	} {
		if a := call(t, c.method, addr, c.path, c.body).wantStatus(t, c.status); !strings.Contains(a.body, c.says) {
			t.Errorf("%s %.40s: %q does not say %q", c.method, c.path, a.body, c.says)
		}
	}

	call(t, http.MethodGet, addr, "/v1/keys/a", "").wantStatus(t, http.StatusNotFound)
	if allowed := call(t, http.MethodPatch, addr, "/v1/history/a", "").wantStatus(t, http.StatusMethodNotAllowed).Header.Get("Allow"); allowed != "GET, HEAD" {
		t.Errorf("the history of a key allows %q", allowed)
	}
}

// TestSlowBody: the timeout of a call also ends the wait for the rest of its body.
func TestSlowBody(t *testing.T) {
	conn, err := new(net.Dialer).DialContext(t.Context(), "tcp", startNode(t, nil))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	_ = conn.SetDeadline(time.Now().Add(time.Minute))
	if _, err := conn.Write([]byte("PUT /v1/keys/a?timeout=10ms HTTP/1.1\r\nHost: localhost\r\nContent-Length: 100\r\n\r\nhalf")); err != nil {
		t.Fatal(err)
	}
	resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusServiceUnavailable {
		t.Errorf("a request with half of its body got the response %s", resp.Status)
	}
}

// TestSlowBodies: calls whose bodies do not arrive do not use up the places for concurrent calls.
func TestSlowBodies(t *testing.T) {
	addr := startNode(t, nil)
	for range 300 { // the node serves 256 calls at a time
		slow, err := net.Dial("tcp", addr)
		if err != nil {
			t.Fatal(err)
		}
		defer slow.Close()
		if _, err := fmt.Fprintf(slow, "PUT /v1/keys/slow?timeout=5m HTTP/1.1\r\nHost: localhost\r\nExpect: 100-continue\r\nContent-Length: 7\r\n\r\n"); err != nil {
			t.Fatal(err)
		}
		if _, err := slow.Read(make([]byte, 1)); err != nil { // until the node waits for the body
			t.Fatal(err)
		}
	}
	call(t, http.MethodPut, addr, "/v1/keys/a", "1").wantStatus(t, http.StatusOK)
	call(t, http.MethodGet, addr, "/v1/keys/a", "").wantStatus(t, http.StatusOK)
}

// TestLargeValuesInLists: the history of a key and the messages of a queue have a limit in bytes, so that one call does not
// fill the memory of a node.
func TestLargeValuesInLists(t *testing.T) {
	addr := startNode(t, nil)
	value := strings.Repeat("v", 1_000_000)
	for range 12 {
		call(t, http.MethodPut, addr, "/v1/keys/a", value).wantStatus(t, http.StatusOK)
		call(t, http.MethodPost, addr, "/v1/queues/jobs", value).wantStatus(t, http.StatusOK)
	}
	var versions jsonapi.History
	call(t, http.MethodGet, addr, "/v1/history/a", "").wantStatus(t, http.StatusOK).decodeInto(t, &versions)
	if n := len(versions.Versions); n != 9 || !versions.More {
		t.Errorf("the history has %d versions, more: %v", n, versions.More)
	}
	var messages jsonapi.Messages
	call(t, http.MethodGet, addr, "/v1/queues/jobs/waiting", "").wantStatus(t, http.StatusOK).decodeInto(t, &messages)
	if n := len(messages.Messages); n != 9 || !messages.More {
		t.Errorf("the queue has %d messages, more: %v", n, messages.More)
	}
}
