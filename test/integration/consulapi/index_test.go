package consulapi

import (
	"fmt"
	"net/http"
	"net/url"
	"testing"
	"time"
)

// TestIndexInLua: programs in Lua send the index with 14 digits, which rounds it. Their blocking reads still return
// after each change, and only after a change.
func TestIndexInLua(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	a.put(t, "/kv/a", "0")
	a.put(t, "/agent/service/register", `{"Name":"web"}`)

	for path, change := range map[string]func(i int){
		"/kv/a":               func(i int) { a.put(t, "/kv/a", fmt.Sprint(i)) },
		"/kv/missing":         func(i int) { a.put(t, "/kv/missing", ""); a.call(t, http.MethodDelete, "/kv/missing", "") },
		"/catalog/services":   func(i int) { a.put(t, "/agent/service/register", fmt.Sprintf(`{"Name":"web%d"}`, i)) },
		"/health/service/web": func(i int) { a.put(t, "/agent/service/register", fmt.Sprintf(`{"Name":"web","Port":%d}`, i)) },
		"/kv/?recurse=&":      func(i int) { a.put(t, "/kv/a", fmt.Sprint("r", i)) },
	} {
		if path[len(path)-1] != '&' {
			path += "?"
		}
		read := func(index uint64, wait string) response {
			return a.get(t, path+"wait="+wait+"&index="+url.QueryEscape(fmt.Sprintf("%.14g", float64(index))))
		}

		index := a.get(t, path).index(t)
		for i := range 5 {
			if got := read(index, "20ms").index(t); got != index {
				t.Errorf("%s: the index was %d and is %d, although nothing has changed", path, index, got)
			}

			pending := make(chan response, 1)
			go func() { pending <- read(index, "5m") }()
			time.Sleep(5 * time.Millisecond) // the change should be in a later millisecond
			change(i + 1)
			if got := (<-pending).index(t); got <= index {
				t.Errorf("%s: the index was %d before a change, and is %d", path, index, got)
			}
			index = a.get(t, path).index(t)
		}
	}

	a.call(t, http.MethodPut, "/kv/a?cas=9.0191969684275e%2B14", "").wantStatus(t, http.StatusBadRequest, "Invalid cas")
}

// TestIndexAhead: a program that comes from another cluster may send an index that is too high. It gets the next change
// with a lower index, so that it starts over.
func TestIndexAhead(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	a.put(t, "/kv/a", "1")

	const ahead = 9007199254740000
	for _, path := range []string{"/kv/a", "/kv/a?recurse", "/kv/missing", "/catalog/services"} {
		separator := "?"
		if path == "/kv/a?recurse" {
			separator = "&"
		}
		if got := a.get(t, fmt.Sprintf("%s%swait=20ms&index=%d", path, separator, uint64(ahead))).index(t); got >= ahead {
			t.Errorf("%s: the response has the too high index %d", path, got)
		}
	}

	pending := a.startBlockingRead(t, "/kv/a", ahead)
	for { // repeat the change until the read has started before one
		a.put(t, "/kv/a", "2")
		select {
		case got, ok := <-pending:
			if !ok || got.wantStatus(t, http.StatusOK).index(t) >= ahead {
				t.Error("the read got no response, or one with a too high index")
			}
			return
		case <-time.After(5 * time.Millisecond):
		}
	}
}
