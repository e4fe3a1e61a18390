package consulapi

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
)

// TestKeysAsSent: the key is the rest of the path, decoded once, without leading slashes. There is no redirect to a
// cleaned path, because clients would repeat a PUT as a GET.
func TestKeysAsSent(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	for path, key := range map[string]string{
		"a//b": "a//b", "a/../b": "a/../b", "/lead": "lead", "a%2Fb": "a/b", "a%252Fb": "a%2Fb", "a%20b+c": "a b+c", "%C3%A4": "ä", "dir/": "dir/",
	} {
		a.put(t, "/kv/"+path, key)
		if e := a.getEntry(t, path); e.Key != key || string(e.Value) != key {
			t.Errorf("%s: %+v, want the key %q", path, e, key)
		}
	}
	a.call(t, http.MethodPut, "/kv/a%00b", "").wantStatus(t, http.StatusBadRequest, "key name")
}

// TestKeyFlags: flags are unsigned 64-bit numbers. Go's client recognizes its locks by values that a signed number or a
// double would change.
func TestKeyFlags(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	for _, flags := range []uint64{0x2ddccbc058a50c18, 0xe0f69a2baa414de0, 0} {
		a.put(t, fmt.Sprintf("/kv/a?flags=%d", flags), "")
		if e := a.getEntry(t, "a"); e.Flags != flags || e.Value != nil {
			t.Errorf("%+v, want the flags %d and no value", e, flags)
		}
	}
	if a.call(t, http.MethodPut, "/kv/a?flags=-1", "").StatusCode == http.StatusOK {
		t.Error("negative flags are accepted")
	}
}

// TestCheckAndSet: a put or delete with ?cas= is executed only if the key still has this index, or for 0, if it does not
// exist.
func TestCheckAndSet(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	for _, c := range []struct{ method, condition, want string }{
		{http.MethodPut, "cas=7", "false"}, {http.MethodPut, "cas=0", "true"}, {http.MethodPut, "cas=0", "false"},
		{http.MethodDelete, "cas=7", "false"}, {http.MethodPut, "cas=NOW", "true"}, {http.MethodDelete, "cas=NOW", "true"}, {http.MethodDelete, "cas=7", "true"},
	} {
		query := c.condition
		if query == "cas=NOW" {
			query = fmt.Sprintf("cas=%d", a.getEntry(t, "a").ModifyIndex)
		}
		if got := a.call(t, c.method, "/kv/a?"+query, "1").wantStatus(t, http.StatusOK); strings.TrimSpace(got.body) != c.want {
			t.Errorf("%s with %s: %s, want %s", c.method, query, got.body, c.want)
		}
	}
}

// TestLists: lists are sorted and shortened at separators as in Consul. An empty list has the status 404.
func TestLists(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	for _, key := range []string{"app/a", "app/b/1", "app/b/2", "app", "apple"} {
		a.put(t, "/kv/"+key+"?flags=1", key) // flags are stored in a second record
	}

	for query, want := range map[string][]string{
		"app/?keys":                      {"app/a", "app/b/1", "app/b/2"},
		"app/?keys&separator=/":          {"app/a", "app/b/"},
		"?keys&separator=/":              {"app", "app/", "apple"},
		"app?keys":                       {"app", "app/a", "app/b/1", "app/b/2", "apple"},
		"app/b?keys&separator=%2F&raw=1": {"app/b/"},
	} {
		var names []string
		a.get(t, "/kv/"+query).wantStatus(t, http.StatusOK).decodeInto(t, &names)
		if !slices.Equal(names, want) {
			t.Errorf("%s: %q, want %q", query, names, want)
		}
	}

	var entries []entry
	a.get(t, "/kv/app/?recurse").wantStatus(t, http.StatusOK).decodeInto(t, &entries)
	if len(entries) != 3 || entries[1].Flags != 1 || string(entries[2].Value) != "app/b/2" {
		t.Errorf("%+v", entries)
	}
	a.get(t, "/kv/none/?keys").wantStatus(t, http.StatusNotFound)
	a.get(t, "/kv/none/?recurse").wantStatus(t, http.StatusNotFound)

	if got := a.call(t, http.MethodDelete, "/kv/app/?recurse", "").wantStatus(t, http.StatusOK).body; strings.TrimSpace(got) != "true" {
		t.Errorf("the deletion of a tree returned %q", got)
	}
	a.get(t, "/kv/app/?recurse").wantStatus(t, http.StatusNotFound)
	if a.getEntry(t, "app").Flags != 1 {
		t.Error("the deletion of app/ has changed app")
	}

	a.call(t, http.MethodDelete, "/kv/?recurse", "").wantStatus(t, http.StatusOK)
	if got := a.get(t, "/kv/?keys").wantStatus(t, http.StatusOK).body; strings.TrimSpace(got) != "[]" {
		t.Errorf("an empty list is %q", got)
	}
}

// TestErrorTexts: errors have the same status and text as in Consul, because programs read the text, and retry only
// after status 500.
func TestErrorTexts(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	big := strings.Repeat("v", 512<<10+1)

	for _, c := range []struct {
		method, path, body string
		status             int
		text               string
	}{
		{"PUT", "/kv/a", big, http.StatusRequestEntityTooLarge, "is too large"},
		{"PUT", "/kv/", "", http.StatusBadRequest, "Missing key name"},
		{"PUT", "/kv/a?cas=0&acquire=x", "", http.StatusBadRequest, "Conflicting flags"},
		{"PUT", "/kv/a?acquire=11111111-2222-3333-4444-555555555555", "", http.StatusInternalServerError, "invalid session"},
		{"PUT", "/session/create", `{"TTL":"100ms"}`, http.StatusInternalServerError, "Invalid Session TTL"},
		{"PUT", "/session/create", `{"TTL":"soon"}`, http.StatusInternalServerError, "Session TTL 'soon' invalid"},
		{"PUT", "/session/create", `{"Behavior":"stay"}`, http.StatusInternalServerError, "Invalid Behavior"},
		{"PUT", "/session/create", `{"Checks":["mine"]}`, http.StatusInternalServerError, "Missing check 'mine'"},
		{"PUT", "/session/create", `{`, http.StatusBadRequest, "Request decode failed"},
		{"PUT", "/session/create", `{"Name":7}`, http.StatusBadRequest, `Request decode failed: "Name" has a number where a string is expected`},
		{"PUT", "/session/renew/x", "", http.StatusNotFound, "Session id 'x' not found"},
		{"GET", "/kv/a?index=x", "", http.StatusBadRequest, "Invalid index"},
		{"GET", "/kv/a?index=1&wait=x", "", http.StatusBadRequest, "Invalid wait time"},
		{"GET", "/kv/a?stale&consistent", "", http.StatusBadRequest, "conflicting semantics"},
		{"GET", "/kv/a?dc=dc9", "", http.StatusInternalServerError, "No path to datacenter"},
		{"POST", "/kv/a", "", http.StatusMethodNotAllowed, "GET, PUT, DELETE"},
		{"GET", "/snapshot", "", http.StatusNotFound, "kvctl backup"},
		{"GET", "/nothing", "", http.StatusNotFound, "does not serve /v1/nothing"},
		{"PUT", "/txn", `[{"KV":{"Verb":"set","Key":"a","Value":"` + strings.Repeat("dmFs", 200<<10) + `"}}]`, http.StatusRequestEntityTooLarge, "is too large"},
		{"PUT", "/txn", "[" + strings.Repeat(`{"KV":{"Verb":"get","Key":"a"}},`, 128) + `{"KV":{}}]`,
			http.StatusRequestEntityTooLarge, "too many operations (129 > 128)"},
	} {
		a.call(t, c.method, c.path, c.body).wantStatus(t, c.status, c.text)
	}
}

// TestTxn: a transaction returns what it has read and written. If one operation is rejected, it writes nothing.
func TestTxn(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	a.put(t, "/kv/old", "1")
	type result struct {
		Results []struct{ KV entry }
		Errors  []struct {
			OpIndex int
			What    string
		}
	}

	var resp result
	a.call(t, http.MethodPut, "/txn", `[{"KV":{"Verb":"set","Key":"new","Value":"MQ==","Flags":7}},{"KV":{"Verb":"get","Key":"new"}},
		{"KV":{"Verb":"get-tree","Key":"o"}},{"KV":{"Verb":"delete","Key":"old"}},{"KV":{"Verb":"check-not-exists","Key":"old"}}]`).wantStatus(t, http.StatusOK).
		decodeInto(t, &resp)
	stored := a.getEntry(t, "new")
	if r := resp.Results; len(r) != 3 || r[0].KV.ModifyIndex != stored.ModifyIndex ||
		r[0].KV.Value != nil || string(r[1].KV.Value) != "1" || r[1].KV.Flags != 7 || r[2].KV.Key != "old" {
		t.Errorf("%+v, want the index %d", resp, stored.ModifyIndex)
	}

	resp = result{}
	a.call(t, http.MethodPut, "/txn", `[{"KV":{"Verb":"delete","Key":"new"}},{"KV":{"Verb":"cas","Key":"new","Index":1}},{"KV":{"Verb":"jump","Key":"x"}}]`).
		wantStatus(t, http.StatusConflict).
		decodeInto(t, &resp)
	if len(resp.Errors) != 2 || resp.Errors[0].OpIndex != 1 || !strings.Contains(resp.Errors[0].What, "index is stale") ||
		!strings.Contains(resp.Errors[1].What, "unknown KV verb") {
		t.Errorf("%+v", resp)
	}
	if a.getEntry(t, "new").ModifyIndex != stored.ModifyIndex {
		t.Error("a rejected transaction has written")
	}
}
