package etcdapi

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"testing"
)

// luaNumber formats a number as programs in Lua write it to JSON, with 14 digits.
func luaNumber(n int64) string { return fmt.Sprintf("%.14g", float64(n)) }

// luaResponse has the response fields that APISIX reads.
type luaResponse struct {
	Header struct{ Revision string }
	Kvs    []struct{ Key, Value []byte }
	Events []struct {
		Type string
		Kv   struct {
			Key, Value  []byte
			ModRevision string `json:"mod_revision"`
		}
	}
}

// jsonWatch reads a watch, which sends one line of JSON per message.
type jsonWatch struct {
	t     *testing.T
	lines *bufio.Scanner
}

func (f jsonWatch) next() luaResponse {
	f.t.Helper()
	if !f.lines.Scan() {
		f.t.Fatalf("the watch ends: %v", f.lines.Err())
	}
	var line struct{ Result luaResponse }
	if err := json.Unmarshal(f.lines.Bytes(), &line); err != nil {
		f.t.Fatalf("%v: %s", err, f.lines.Text())
	}
	return line.Result
}

// TestAPISIX makes the calls of lua-resty-etcd, with which APISIX reads its routes and watches them.
func TestAPISIX(t *testing.T) {
	url := "http://" + Start(t, Options{}).EtcdAddr + "/v3"
	call := func(path, body string) (decoded luaResponse) {
		t.Helper()
		code, text := sendHTTP(t, "POST", url+path, body, "Content-Type", "application/x-www-form-urlencoded")
		if err := json.Unmarshal([]byte(text), &decoded); err != nil || code != http.StatusOK {
			t.Fatalf("%s %s: %d %s", path, body, code, text)
		}
		return decoded
	}

	from, to := encodeBase64("/apisix/routes/"), encodeBase64("/apisix/routes0")
	put := func(id, value string) {
		call("/kv/put", `{"value":"`+encodeBase64(value)+`","key":"`+encodeBase64("/apisix/routes/"+id)+`"}`)
	}

	watch := func(start int64) jsonWatch {
		ctx, cancel := context.WithCancel(t.Context())
		t.Cleanup(cancel)
		body := `{"create_request":{"range_end":"` + to + `","key":"` + from + `","start_revision":` + luaNumber(start) + `}}`
		req, err := http.NewRequestWithContext(ctx, http.MethodPost, url+"/watch", strings.NewReader(body))
		if err != nil {
			t.Fatal(err)
		}
		resp, err := http.DefaultClient.Do(req)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { resp.Body.Close() })
		lines := bufio.NewScanner(resp.Body)
		lines.Buffer(nil, 1<<20)
		return jsonWatch{t, lines}
	}

	put("1", `{"uri":"/a"}`)
	list := call("/kv/range", `{"key":"`+from+`","range_end":"`+to+`","limit":0,"revision":0,"sort_order":0,"sort_target":0,"serializable":false,`+
		`"keys_only":false,"count_only":false,"min_mod_revision":0,"max_mod_revision":0,"min_create_revision":0,"max_create_revision":0}`)
	if len(list.Kvs) != 1 || string(list.Kvs[0].Value) != `{"uri":"/a"}` {
		t.Fatalf("the routes are %s", list.Kvs)
	}
	revision, err := strconv.ParseInt(list.Header.Revision, 10, 64)
	if err != nil {
		t.Fatal(err)
	}

	w := watch(revision + 1)
	w.next() // the message that confirms the watch
	large := strings.Repeat("v", 100_000)
	for _, value := range []string{"2", large, "3"} {
		put("1", value)
		for got := ""; got != value; { // luaNumber rounds the start revision, so the last change may be sent again
			events := w.next().Events
			last := events[len(events)-1].Kv
			got = string(last.Value)
			revision, err = strconv.ParseInt(last.ModRevision, 10, 64)
			if err != nil {
				t.Fatal(err)
			}
		}
	}

	call("/kv/deleterange", `{"key":"`+encodeBase64("/apisix/routes/1")+`"}`)
	w = watch(revision + 1) // as after a timeout
	w.next()
	if events := w.next().Events; events[len(events)-1].Type != "DELETE" {
		t.Errorf("after the deletion, the watch returned %+v", events)
	}

	call("/lease/grant", `{"TTL":10,"ID":0}`)
	if code, text := sendHTTP(t, "GET", strings.TrimSuffix(url, "/v3")+"/version", ""); code != http.StatusOK || !strings.Contains(text, `"etcdcluster":"3.`) {
		t.Errorf("/version: %d %s", code, text)
	}
}
