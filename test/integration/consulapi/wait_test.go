package consulapi

import (
	"context"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
)

// TestIndexOfKey: the response for a key has the index of the key's last write, because clients compare it with the
// ModifyIndex of the key. Writes to other keys do not change it.
func TestIndexOfKey(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	a.put(t, "/kv/leader", "n1")
	a.put(t, "/kv/other", "1")
	got := a.get(t, "/kv/leader")
	if index, modified := got.index(t), a.getEntry(t, "leader").ModifyIndex; index != modified {
		t.Errorf("the response has the index %d, and the key %d", index, modified)
	}
	if a.getEntry(t, "other").ModifyIndex >= 1<<53 {
		t.Error("programs in JavaScript and Lua would round the index")
	}
}

// TestWaitTimeout: a blocking read that times out returns the same index, because programs take a different index for a
// change.
func TestWaitTimeout(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	a.put(t, "/kv/app/a", "1")
	for _, path := range []string{"/kv/app/a", "/kv/app/?recurse", "/kv/app/?keys", "/kv/missing", "/session/list"} {
		before := a.get(t, path).index(t)
		a.put(t, "/kv/elsewhere", "1")
		separator := "?"
		if path[len(path)-1] != 'a' && path != "/kv/missing" && path != "/session/list" {
			separator = "&"
		}
		if after := a.get(t, fmt.Sprintf("%s%swait=20ms&index=%d", path, separator, before)).index(t); after != before {
			t.Errorf("%s: the index was %d, and is %d after a wait without a change", path, before, after)
		}
	}
}

// TestWaitForChange: a blocking read returns once its key or tree has changed, even if that was before the call.
func TestWaitForChange(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	missing := a.get(t, "/kv/a").wantStatus(t, http.StatusNotFound).index(t)
	created := a.startBlockingRead(t, "/kv/a", missing)
	a.put(t, "/kv/a", "1")
	first := created.awaitResponse(t).wantStatus(t, http.StatusOK, `"Value":"MQ=="`).index(t)

	tree := a.get(t, "/kv/?recurse").index(t)
	a.put(t, "/kv/a", "2")
	a.startBlockingRead(t, "/kv/a", first).awaitResponse(t).wantStatus(t, http.StatusOK, `"Value":"Mg=="`)
	changed := a.startBlockingRead(t, "/kv/", tree) // without ?recurse, this call is an error
	changed.awaitResponse(t).wantStatus(t, http.StatusBadRequest, "Missing key name")

	listing := a.get(t, fmt.Sprintf("/kv/?recurse&index=%d", tree)).wantStatus(t, http.StatusOK, `"Value":"Mg=="`)
	if listing.index(t) <= tree {
		t.Errorf("the index was %d, and is %d after a change", tree, listing.index(t))
	}

	now := a.getEntry(t, "a").ModifyIndex
	deleted := a.startBlockingRead(t, "/kv/a", now)
	a.call(t, http.MethodDelete, "/kv/a", "").wantStatus(t, http.StatusOK)
	if got := deleted.awaitResponse(t).wantStatus(t, http.StatusNotFound); got.index(t) <= now {
		t.Errorf("the index was %d, and is %d after the key was deleted", now, got.index(t))
	}
}

// TestIndexOfTree: a write has a higher index than all earlier responses for its tree, because some clients skip changes
// up to that index.
func TestIndexOfTree(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	for i := range 20 {
		before := a.get(t, "/kv/?keys").index(t)
		key := fmt.Sprint(i)
		a.put(t, "/kv/"+key, "1")
		if now := a.getEntry(t, key).ModifyIndex; now <= before {
			t.Fatalf("key %s was written at %d, after a list with the index %d", key, now, before)
		}
	}
}

// TestManyReaders: a change ends all blocking reads of a key.
func TestManyReaders(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	a.put(t, "/kv/app/a", "1")
	index := a.getEntry(t, "app/a").ModifyIndex
	reads := make([]pendingRead, 100)
	for i := range reads {
		reads[i] = a.startBlockingRead(t, "/kv/app/a", index)
	}
	a.put(t, "/kv/app/a", "2")
	for _, w := range reads {
		w.awaitResponse(t).wantStatus(t, http.StatusOK, `"Value":"Mg=="`)
	}
}

// TestSharedResponses: blocking reads share a response only if their requests are the same.
func TestSharedResponses(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	register := func(port int) {
		a.put(t, "/agent/service/register", fmt.Sprintf(`{"Name":"web","ID":"a","Tags":["v1"],"Port":%d,"Check":{"TTL":"5m","Status":"passing"}}`, port))
	}
	register(1)
	a.put(t, "/agent/service/register", `{"Name":"web","ID":"b","Tags":["v2"],"Check":{"TTL":"5m"}}`)

	paths := []string{"/health/service/web", "/health/checks/web", "/health/state/any", "/catalog/service/web", "/catalog/services", "/catalog/nodes"}
	for _, params := range []string{"tag=v1", "tag=v2", "passing", "pretty", "filter=" + url.QueryEscape("Service.Port > 1")} {
		paths = append(paths, "/health/service/web?"+params)
	}
	for i := range 20 { // more responses than the node keeps for sharing
		paths = append(paths, fmt.Sprintf("/health/service/web?near=%d", i))
	}

	index := a.get(t, "/catalog/services").index(t)
	var pending []pendingRead
	for _, path := range slices.Concat(paths, paths, paths) {
		pending = append(pending, a.startBlockingRead(t, path, index))
	}

	register(2)
	for i, w := range pending {
		path := paths[i%len(paths)]
		if got, want := w.awaitResponse(t), a.get(t, path); got.body != want.body {
			t.Errorf("%s: a blocking read returned\n%s\nwant\n%s", path, got.body, want.body)
		}
	}
}

// TestReadWithOldIndex: a read with an old index returns the newest state, even while others get the responses for
// earlier changes.
func TestReadWithOldIndex(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	register := func(port int) {
		a.put(t, "/agent/service/register", fmt.Sprintf(`{"Name":"web","Port":%d}`, port))
	}
	register(0)
	index := a.get(t, "/health/service/web").index(t)

	ctx, stop := context.WithCancel(t.Context())
	var others sync.WaitGroup
	defer others.Wait()
	defer stop()
	for range 4 {
		others.Go(func() {
			for last := index; ctx.Err() == nil; {
				got, err := a.tryCall(ctx, http.MethodGet, fmt.Sprintf("/health/service/web?index=%d", last), "")
				if err != nil {
					return
				}
				last, _ = strconv.ParseUint(got.Header.Get("X-Consul-Index"), 10, 64)
			}
		})
	}

	for port := 1; port <= 200; port++ {
		register(port)
		got := a.get(t, fmt.Sprintf("/health/service/web?index=%d", index))
		if want := fmt.Sprintf(`"Port":%d,`, port); !strings.Contains(got.body, want) {
			t.Fatalf("a read after the change lacks %s:\n%s", want, got.body)
		}
	}
}

// TestStopEndsReads: when a node stops, blocking reads return as after a timeout, so that clients continue at another
// node.
func TestStopEndsReads(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	a.put(t, "/kv/a", "1")
	index := a.getEntry(t, "a").ModifyIndex
	pending := a.startBlockingRead(t, "/kv/a", index)
	a.get(t, fmt.Sprintf("/kv/a?wait=20ms&index=%d", index)) // until the first read waits, or was rejected because it came too late
	a.consul.Close()
	if got, ok := <-pending; ok && got.index(t) != index {
		t.Errorf("the index was %d, and is %d after the stop of the node", index, got.index(t))
	}
}
