package web

import (
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"go.yaml.in/yaml/v3"
)

// describedOperation is an operation of openapi.yaml with its input.
type describedOperation struct {
	method, path    string
	params, headers []string
	hasBody         bool
}

// describeOperations returns the served document, and its operations by ID.
func describeOperations(t *testing.T, addr string) (*openAPI, map[string]describedOperation) {
	t.Helper()
	d := new(openAPI)
	if err := yaml.Unmarshal([]byte(call(t, http.MethodGet, addr, "/v1/openapi.yaml", "").body), d); err != nil {
		t.Fatal(err)
	}

	operations := map[string]describedOperation{}
	for path, item := range d.Paths {
		for method, operation := range item {
			operation, ok := operation.(map[string]any)
			if !ok {
				continue
			}
			op := describedOperation{method: strings.ToUpper(method), path: path, hasBody: operation["requestBody"] != nil}
			common, _ := item["parameters"].([]any)
			specific, _ := operation["parameters"].([]any)
			for _, p := range slices.Concat(common, specific) {
				switch p := d.resolve(p); p["in"] {
				case "query":
					op.params = append(op.params, p["name"].(string))
				case "header":
					op.headers = append(op.headers, p["name"].(string))
				}
			}
			operations[operation["operationId"].(string)] = op
		}
	}
	return d, operations
}

// TestOtherInputIsRejected: each operation rejects every parameter, header and body that openapi.yaml does not list for it.
func TestOtherInputIsRejected(t *testing.T) {
	t.Parallel()
	addr := startNode(t, nil)
	_, operations := describeOperations(t, addr)
	params := map[string]bool{"name": true, "unknown": true}
	for _, op := range operations {
		for _, name := range op.params {
			params[name] = true
		}
	}
	readHeaders := []string{"If-None-Match", "If-Modified-Since", "If-Range", "Range"}
	writeHeaders := []string{"Idempotency-Key", "Idempotency-Retry"}
	otherHeaders := []string{"If-Match", "If-Unmodified-Since", "Last-Event-ID", "Purge-Limit", "Content-Range", "Content-Encoding", "X-HTTP-Method-Override"}

	for id, op := range operations {
		path := "/v1" + regexp.MustCompile(`{\w+}`).ReplaceAllString(op.path, "a1")
		wantRejected := func(input string, got response, cause string) {
			t.Helper()
			if got.StatusCode != http.StatusBadRequest || !strings.Contains(got.body, cause) {
				t.Errorf("%s with %s: got %s %s, want 400 and %q", id, input, got.Status, got.body, cause)
			}
		}

		for name := range params {
			isAlias := name == "name" && slices.Contains(op.params, "job")
			replacesPath := name == "key" && (strings.Contains(op.path, "{key}") || op.path == "/keys" || op.path == "/latches" || strings.HasPrefix(op.path, "/locks"))
			if !isAlias && !replacesPath && !slices.Contains(op.params, name) {
				wantRejected(name, call(t, op.method, addr, path+"?"+name+"=1", ""), "has no parameter")
			}
		}

		takesKey := slices.Contains(op.headers, "Idempotency-Key")
		accepted := op.headers
		if takesKey {
			accepted = slices.Concat(op.headers, writeHeaders)
		}
		if op.method == http.MethodGet {
			accepted = slices.Concat(op.headers, readHeaders)
		}
		for _, name := range slices.Concat(readHeaders, writeHeaders, otherHeaders) {
			value := "gzip"
			if slices.Contains(accepted, name) {
				value = ""
			}
			wantRejected(name+": "+value, call(t, op.method, addr, path, "", name, value), name)
		}
		if takesKey {
			wantRejected("a retry without a key", call(t, op.method, addr, path, "", "Idempotency-Retry", "1"), "requires")
		}

		if op.hasBody {
			continue
		}
		for _, body := range []string{"0", `{"min":0}`, strings.Repeat(" ", 5000) + "x"} {
			wantRejected("a body", call(t, op.method, addr, path, body), "takes no body")
			wantRejected("a chunked body", callChunked(t, op.method, addr, path, body), "takes no body")
		}
	}
}

func callChunked(t *testing.T, method, addr, path, body string) response {
	t.Helper()
	req, err := http.NewRequestWithContext(t.Context(), method, "http://"+addr+path, io.MultiReader(strings.NewReader(body)))
	if err != nil {
		t.Fatal(err)
	}
	req.TransferEncoding = []string{"chunked"}
	return send(t, req)
}

// TestOrdinaryInputIsAccepted: what browsers, proxies and HTTP libraries send unasked does not fail a request.
func TestOrdinaryInputIsAccepted(t *testing.T) {
	t.Parallel()
	addr := startNode(t, nil)
	for _, body := range []string{"", "{}", "null", " {}\n"} {
		call(t, http.MethodPost, addr, "/v1/keys/n?add=1", body, "Content-Type", "application/json", "Content-Encoding", "UTF-8",
			"Accept-Encoding", "gzip, br", "Cache-Control", "no-cache", "X-Forwarded-For", "192.0.2.1").wantStatus(t, http.StatusOK)
		callChunked(t, http.MethodPost, addr, "/v1/keys/n?add=1", body).wantStatus(t, http.StatusOK)
	}
	for _, path := range []string{"/v1/keys/n", "/v1/keys", "/v1/cluster"} {
		call(t, http.MethodGet, addr, path, "", "If-None-Match", `W/"5"`, "If-Modified-Since", "Tue, 05 Jan 2027 11:00:00 GMT",
			"Range", "bytes=0-", "If-Range", `"5"`).wantStatus(t, http.StatusOK)
	}
}

// fixture is a node whose data is recreated for each request.
type fixture struct {
	t      *testing.T
	addr   string
	values map[string]string // for the placeholders in requests
	count  int               // of resets
}

// do sends a request that must succeed, and returns a field of the response.
func (f *fixture) do(method, path, body, field string) string {
	f.t.Helper()
	var fields map[string]json.RawMessage
	call(f.t, method, f.addr, "/v1/"+path, body).wantStatus(f.t, http.StatusOK).decodeInto(f.t, &fields)
	return strings.Trim(string(fields[field]), `"`)
}

func (f *fixture) reset() {
	f.t.Helper()
	var open struct{ Leases []struct{ Lease string } }
	call(f.t, http.MethodGet, f.addr, "/v1/leases", "").decodeInto(f.t, &open)
	for _, l := range open.Leases {
		call(f.t, http.MethodDelete, f.addr, "/v1/leases/"+l.Lease, "")
	}
	f.do(http.MethodDelete, "keys?all", "", "")

	f.count++
	v := map[string]string{"$UNIQUE": fmt.Sprint("unique-key-", 1e10+f.count)}
	f.values = v
	v["$OLD"] = f.do(http.MethodPut, "keys/a", "1", "revision")
	v["$REVISION"] = f.do(http.MethodPut, "keys/a", "2", "revision")
	f.do(http.MethodPut, "keys/b/1?ttl=1h", "3", "")
	f.do(http.MethodPut, "keys/c", "4", "")
	v["$LEASE"] = f.do(http.MethodPost, "leases?ttl=2h&lock=free", "", "lease")
	v["$HOLDER"] = f.do(http.MethodPost, "leases?ttl=3h&lock=held", "", "lease")
	v["$TOKEN"] = f.do(http.MethodPost, "locks/held?lease="+v["$HOLDER"], "", "token")

	// The queue q has two messages in each state.
	for i := range 8 {
		f.do(http.MethodPost, fmt.Sprintf("queues/q?job=j%d&delay=%dh", i, i/6*i), fmt.Sprint("m", i), "")
	}
	for range 2 {
		f.do(http.MethodPost, "queues/q/"+f.do(http.MethodPost, "queues/q/pop", "", "id")+"/nack?max_attempts=1", "", "")
	}
	for range 2 {
		v["$TAKEN"] = f.do(http.MethodPost, "queues/q/pop?visibility=4h", "", "id")
	}
	v["$PUSHED"] = f.do(http.MethodPost, "queues/r", "m", "push_id")
	var dead struct{ Messages []struct{ ID string } }
	call(f.t, http.MethodGet, f.addr, "/v1/queues/q/dead", "").decodeInto(f.t, &dead)
	v["$DEAD"] = dead.Messages[0].ID
}

func (f *fixture) expand(text string) string {
	return regexp.MustCompile(`\$[A-Z]+`).ReplaceAllStringFunc(text, func(name string) string {
		if name == "$LATCH" {
			return f.do(http.MethodPost, "latches", `{"if":[{"key":"z","version":0}],"then":[{"delete":{"key":"z"}}]}`, "latch")
		}
		return f.values[name]
	})
}

// varying matches the parts of a response that differ between two runs.
var varying = regexp.MustCompile(`"(left_ms|left_s|staleness_ms)":[\d.]+|"(id|push_id|next_token|latch|since|due|failed_at|time|lease|revoked)":"[^"]+"` +
	`|kvd-issued-[^"]+|\d{11,}`)

// normalize removes what varying matches, and ages, which are omitted during their first second.
func normalize(result string) string {
	return varying.ReplaceAllString(regexp.MustCompile(`,"oldest_age_s":\d+`).ReplaceAllString(result, ""), "_")
}

// observe sends a request to fresh data, and returns the response and the resulting data. The request has the form
// "PATH?QUERY|HEADER: VALUE|BODY". $NEXT is the token of the page that it returns without one.
func (f *fixture) observe(method, request string) (status int, result string, took time.Duration) {
	f.t.Helper()
	f.reset()
	if strings.Contains(request, "$NEXT") {
		f.values["$NEXT"] = url.QueryEscape(f.do(method, strings.TrimRight(strings.Replace(request, "$NEXT", "", 1), "|"), "", "next_token"))
	}
	parts := strings.SplitN(f.expand(request)+"||", "|", 4)
	var headers []string
	if name, value, ok := strings.Cut(parts[1], ": "); ok {
		headers = []string{name, value}
	}

	if query, isWatch := strings.CutPrefix(parts[0], "watch?"); isWatch {
		events := watch(f.t, f.addr, query, headers...)
		defer events.close()
		f.do(http.MethodPut, "keys/b/1", "5", "")
		f.do(http.MethodPut, "keys/a", "5", "")
		f.do(http.MethodPut, "keys/c", "5", "")
		return http.StatusOK, normalize(events.next(f.t)["data"]), 0
	}

	start := time.Now()
	got := call(f.t, method, f.addr, "/v1/"+parts[0], parts[2], headers...)
	took = time.Since(start)
	body := strings.ReplaceAll(got.body, f.values["$TAKEN"], "_")
	return got.StatusCode, normalize(got.Status + got.Header.Get("Idempotency-Key") + body + f.state()), took
}

// state describes the data of the node.
func (f *fixture) state() string {
	var state strings.Builder
	for _, path := range []string{"keys?end=d", "locks", "queues/q/waiting", "queues/q/delayed", "queues/q/dead", "queues/r/waiting"} {
		state.WriteString(call(f.t, http.MethodGet, f.addr, "/v1/"+path, "").body)
	}
	for _, path := range []string{"leases", "keys?prefix=queue/%7Bq%7D/&keys_only"} {
		ttls := regexp.MustCompile(`"ttl_(s|ms)":\d{4}\d*`).FindAllString(call(f.t, http.MethodGet, f.addr, "/v1/"+path, "").body, -1)
		// The timers of delays depend on the time of the push.
		ttls = slices.DeleteFunc(ttls, func(ttl string) bool { return !strings.HasSuffix(ttl, "00000") && strings.Contains(ttl, "ms") })
		slices.Sort(ttls)
		state.WriteString(strings.Join(ttls, " "))
	}
	return state.String()
}

// wantDifference checks that two valid requests have different results, and that the first has the same result each time.
func (f *fixture) wantDifference(name, method, base, changed string, results map[string]string) {
	f.t.Helper()
	want, ok := results[method+base]
	if !ok {
		_, want, _ = f.observe(method, base)
		if status, again, _ := f.observe(method, base); again != want || status == http.StatusBadRequest {
			f.t.Errorf("%s: %s is invalid, or its results vary:\n%s\n%s", name, base, want, again)
		}
		results[method+base] = want
	}

	status, got, took := f.observe(method, changed)
	hasWaited := strings.HasSuffix(name, " wait") && took >= time.Second
	if status == http.StatusBadRequest || (got == want && !hasWaited) {
		f.t.Errorf("%s: got the same result as without it, or an invalid request: %s\n%s", name, changed, got)
	}
}

// TestEachInputHasAnEffect: each parameter, header and body in openapi.yaml changes the response or the data.
func TestEachInputHasAnEffect(t *testing.T) {
	t.Parallel()
	f := &fixture{t: t, addr: startNode(t, nil)}
	_, operations := describeOperations(t, f.addr)
	results := map[string]string{}
	for _, id := range slices.Sorted(maps.Keys(operations)) {
		op := operations[id]
		inputs := slices.Concat(op.params, op.headers)
		if op.hasBody {
			inputs = append(inputs, "body")
		}

		for _, input := range inputs {
			name := id + " " + input
			base, changed, ok := requestsFor(id, input)
			switch invalid, isHint := hints[input]; {
			case ok:
				f.wantDifference(name, op.method, base, changed, results)
			case isHint:
				path := regexp.MustCompile(`{\w+}`).ReplaceAllString(op.path, "a1")
				got := call(t, op.method, f.addr, "/v1"+path+invalid[0], "", invalid[1:]...)
				if got.StatusCode != http.StatusBadRequest || !strings.Contains(got.body, input) {
					t.Errorf("%s: got %s %s for an invalid value, want 400", name, got.Status, got.body)
				}
			case !slices.Contains(testedSeparately, name):
				t.Errorf("%s is not covered: add it to inputCases", name)
			}
		}
	}
}

// TestInputWithLaterEffects checks the input in testedSeparately.
func TestInputWithLaterEffects(t *testing.T) {
	t.Parallel()
	f := &fixture{t: t, addr: startNode(t, nil)}
	f.reset()
	want := func(method, path, body string, status int) {
		t.Helper()
		call(t, method, f.addr, "/v1/"+f.expand(path), body).wantStatus(t, status)
	}

	want(http.MethodGet, "samples?node=none", "", http.StatusNotFound)
	want(http.MethodPost, "txn?latch=none", `{"then":[{"delete":{"key":"z"}}]}`, http.StatusBadRequest)
	want(http.MethodPost, "latches", `{"then":[{"delete":{}}]}`, http.StatusBadRequest)
	want(http.MethodPost, "leases?ttl=1h&lock=", "", http.StatusBadRequest)
	want(http.MethodPost, "locks/other?lease=$LEASE", "", http.StatusNotFound)
	want(http.MethodPost, "locks/free?lease=$LEASE", "", http.StatusOK)
	want(http.MethodGet, "locks/held?holder=0&wait=4m", "", http.StatusOK) // returns immediately

	// Taken messages come in no fixed order.
	token := f.do(http.MethodGet, "queues/q/taken?limit=1", "", "next_token")
	first := f.do(http.MethodGet, "queues/q/taken?limit=1", "", "messages")
	if second := f.do(http.MethodGet, "queues/q/taken?limit=1&token="+token, "", "messages"); second == first || second == "[]" {
		t.Errorf("got the pages %s and %s, want a message on each", first, second)
	}

	f.do(http.MethodPost, "queues/q/pop?worker=first:1", "", "id")
	want(http.MethodPost, "queues/q/settle?worker=second:2", f.expand(`{"jobs":[{"id":"$TAKEN","outcome":"renew"}]}`), http.StatusOK)
	if taken := f.do(http.MethodGet, "queues/q/taken", "", "messages"); !strings.Contains(taken, "first:1") || !strings.Contains(taken, "second:2") {
		t.Errorf("got %s, want both workers", taken)
	}

	want(http.MethodPost, "queues/r/"+f.do(http.MethodPost, "queues/r/pop", "", "id")+"/nack", "", http.StatusOK)
	want(http.MethodPost, "queues/r/pop?max_attempts=1", "", http.StatusNoContent)

	want(http.MethodPost, "queues/batch", "job", http.StatusOK)
	want(http.MethodPost, "queues/batch/batch/pop?count=1&worker=third:3", "", http.StatusOK)
	if taken := f.do(http.MethodGet, "queues/batch/taken", "", "messages"); !strings.Contains(taken, "third:3") {
		t.Errorf("got %s, want the worker of the batch", taken)
	}
	want(http.MethodPost, "queues/failed", "job", http.StatusOK)
	want(http.MethodPost, "queues/failed/"+f.do(http.MethodPost, "queues/failed/pop", "", "id")+"/nack", "", http.StatusOK)
	want(http.MethodPost, "queues/failed/batch/pop?count=1&max_attempts=1", "", http.StatusNoContent)

	want(http.MethodPost, "queues/set", "job", http.StatusOK)
	want(http.MethodPost, "queue-sets/se/pop?count=1&worker=fourth:4", "", http.StatusOK)
	var taken struct{ Messages []struct{ ID, Worker string } }
	call(t, http.MethodGet, f.addr, "/v1/queues/set/taken", "").decodeInto(t, &taken)
	renewal := fmt.Sprintf(`{"jobs":[{"queue":"set","id":%q,"outcome":"renew","visibility":"1h"}]}`, taken.Messages[0].ID)
	want(http.MethodPost, "queue-sets/se/settle?worker=fifth:5", renewal, http.StatusOK)
	if renewed := f.do(http.MethodGet, "queues/set/taken", "", "messages"); taken.Messages[0].Worker != "fourth:4" || !strings.Contains(renewed, "fifth:5") {
		t.Errorf("got %+v and then %s, want the worker of the pop and then that of the settle", taken, renewed)
	}
	want(http.MethodPost, "queue-sets/se/settle?dead=true", renewal, http.StatusBadRequest)
	want(http.MethodPost, "queues/set/"+taken.Messages[0].ID+"/nack", "", http.StatusOK)
	want(http.MethodPost, "queue-sets/se/pop?count=1&max_attempts=1", "", http.StatusNoContent)
}

// TestEachTxnFieldHasAnEffect: each field of a transaction changes the response or the data, and is rejected if it is null.
func TestEachTxnFieldHasAnEffect(t *testing.T) {
	t.Parallel()
	f := &fixture{t: t, addr: startNode(t, nil)}
	d, _ := describeOperations(t, f.addr)
	results := map[string]string{}
	for _, field := range d.leafFields(d.Parts["schemas"]["Txn"], "") {
		c, ok := txnFieldCases[strings.Replace(field, "else.", "then.", 1)]
		if !ok {
			t.Errorf("%s is not covered: add it to txnFieldCases", field)
			continue
		}
		if strings.HasPrefix(field, "else.") && field != "else.get.key" {
			continue // both branches have the same type
		}

		f.wantDifference(field, http.MethodPost, "txn||"+txnWith(field, c.others, c.base), "txn||"+txnWith(field, c.others, c.changed), results)
		got := call(t, http.MethodPost, f.addr, "/v1/txn", f.expand(txnWith(field, c.others, "null")))
		if got.StatusCode != http.StatusBadRequest || !strings.Contains(got.body, "is null") {
			t.Errorf("%s is null: got %s %s, want 400", field, got.Status, got.body)
		}
	}
}

// leafFields returns the paths of the scalar fields in a schema.
func (d *openAPI) leafFields(schema any, path string) (fields []string) {
	s := d.resolve(schema)
	if items, ok := s["items"]; ok {
		return d.leafFields(items, path)
	}
	properties, ok := s["properties"].(map[string]any)
	if !ok {
		return []string{path[1:]}
	}
	for _, name := range slices.Sorted(maps.Keys(properties)) {
		fields = append(fields, d.leafFields(properties[name], path+"."+name)...)
	}
	return fields
}

// txnWith returns a transaction in which a field, such as then.put.ttl, has a value next to others. An empty value omits it.
func txnWith(field, others, value string) string {
	path := strings.Split(field, ".")
	if value != "" {
		others = strings.TrimPrefix(fmt.Sprintf("%s,%q:%s", others, path[len(path)-1], value), ",")
	}
	item := "{" + others + "}"
	if len(path) == 3 {
		item = fmt.Sprintf("{%q:%s}", path[1], item)
	}

	rest := map[string]string{"else": `,"if":[{"key":"a","version":0}]`, "if": `,"then":[{"get":{"key":"a"}}]`, "fences": `,"then":[{"delete":{"key":"a"}}]`}
	return fmt.Sprintf("{%q:[%s]%s}", path[0], item, rest[path[0]])
}
