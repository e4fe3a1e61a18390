package web

import (
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"
)

// openAPI is the part of openapi.yaml that the test needs.
type openAPI struct {
	Paths map[string]map[string]any
	Parts map[string]map[string]map[string]any `yaml:"components"`
}

// resolve returns the definition that a reference leads to, or v itself.
func (d *openAPI) resolve(v any) map[string]any {
	m, _ := v.(map[string]any)
	if ref, ok := m["$ref"].(string); ok {
		part := strings.Split(ref, "/")
		return d.Parts[part[2]][part[3]]
	}
	return m
}

// checkValue returns the differences between a value and its schema. A field that the schema lacks is a difference, too.
func (d *openAPI) checkValue(schema, v any, path string) []string {
	s := d.resolve(schema)
	if alternatives, ok := s["anyOf"].([]any); ok {
		var combined []string
		for _, alternative := range alternatives {
			diffs := d.checkValue(alternative, v, path)
			if len(diffs) == 0 {
				return nil
			}
			combined = append(combined, diffs...)
		}
		return combined
	}

	kind := "null"
	switch x := v.(type) {
	case string:
		kind = "string"
	case bool:
		kind = "boolean"
	case float64:
		kind = "number"
		if x == float64(int64(x)) {
			kind = "integer"
		}
	case []any:
		kind = "array"
	case map[string]any:
		return d.checkObject(s, x, path)
	}

	allowed, _ := s["type"].([]any)
	if typeName, ok := s["type"].(string); ok {
		allowed = []any{typeName}
	}
	if !slices.Contains(allowed, any(kind)) && (kind != "integer" || !slices.Contains(allowed, any("number"))) {
		return []string{fmt.Sprintf("%s is %v, want %v", path, v, allowed)}
	}
	if enum, ok := s["enum"].([]any); ok && !slices.Contains(enum, v) {
		return []string{fmt.Sprintf("%s is %v, want one of %v", path, v, enum)}
	}

	var itemDiffs []string
	if items, ok := v.([]any); ok {
		for i, x := range items {
			itemDiffs = append(itemDiffs, d.checkValue(s["items"], x, fmt.Sprintf("%s[%d]", path, i))...)
		}
	}
	return itemDiffs
}

func (d *openAPI) checkObject(s, v map[string]any, path string) (diffs []string) {
	parts, ok := s["allOf"].([]any)
	if !ok {
		parts = []any{s}
	}

	fields := map[string]any{}
	for _, part := range parts {
		p := d.resolve(part)
		properties, _ := p["properties"].(map[string]any)
		maps.Copy(fields, properties)
		required, _ := p["required"].([]any)
		for _, name := range required {
			if _, ok := v[name.(string)]; !ok {
				diffs = append(diffs, fmt.Sprintf("%s lacks %v", path, name))
			}
		}
	}

	for name, x := range v {
		if fields[name] == nil {
			diffs = append(diffs, fmt.Sprintf("%s.%s is not described", path, name))
			continue
		}
		diffs = append(diffs, d.checkValue(fields[name], x, path+"."+name)...)
	}
	return diffs
}

// caller sends the example requests. Later requests use values from earlier responses: the ID of a lease or message, and
// the token of a lock.
type caller struct {
	*openAPI
	t      *testing.T
	addr   string
	values map[string]string
}

// callExample makes the example call of an operation in the description. It also sends the optional parameters in `more`,
// which have the form NAME or NAME=VALUE.
func (c *caller) callExample(method, path string, more ...string) {
	c.t.Helper()
	operation, ok := c.Paths[path][strings.ToLower(method)].(map[string]any)
	if !ok {
		c.t.Fatalf("%s %s is not described", method, path)
	}

	query := url.Values{}
	common, _ := c.Paths[path]["parameters"].([]any)
	specific, _ := operation["parameters"].([]any)
	for _, p := range slices.Concat(common, specific) {
		p := c.resolve(p)
		name, _ := p["name"].(string)
		value := c.values[name]
		if example := p["example"]; value == "" && example != nil {
			value = fmt.Sprint(example)
		}
		switch {
		case p["in"] == "path":
			if value == "" {
				c.t.Fatalf("%s %s has no example for %s", method, path, name)
			}
			path = strings.ReplaceAll(path, "{"+name+"}", value)
		case p["required"] == true || slices.Contains(more, name):
			query.Set(name, value)
		}
	}
	for _, m := range more {
		if name, value, ok := strings.Cut(m, "="); ok {
			query.Set(name, value)
		}
	}

	var body string
	request, _ := operation["requestBody"].(map[string]any)
	for _, media := range c.resolve(request["content"]) {
		body, ok = c.resolve(media)["example"].(string)
		if !ok {
			data, err := json.Marshal(c.resolve(media)["example"])
			if err != nil {
				c.t.Fatal(err)
			}
			body = string(data)
		}
	}

	if path == "/watch" {
		event := watch(c.t, c.addr, query.Encode()).next(c.t)
		c.checkResponse(method, path, operation, response{
			&http.Response{StatusCode: http.StatusOK, Header: http.Header{"Content-Type": {"text/event-stream"}}}, event["data"],
		})
		return
	}
	c.checkResponse(method, path, operation, call(c.t, method, c.addr, "/v1"+path+"?"+query.Encode(), body, "Accept", "application/json"))
}

// checkResponse compares a response with the description.
func (c *caller) checkResponse(method, path string, operation map[string]any, got response) {
	c.t.Helper()
	responses := c.resolve(operation["responses"])
	response := c.resolve(responses[fmt.Sprint(got.StatusCode)])
	if response == nil {
		c.t.Errorf("%s %s: status %d is not described: %s", method, path, got.StatusCode, got.body)
		return
	}

	media, _ := response["content"].(map[string]any)
	kind, _, _ := strings.Cut(got.Header.Get("Content-Type"), ";")
	if media[kind] == nil && (kind != "" || len(media) > 0) {
		c.t.Errorf("%s %s responds with %q, which is not described", method, path, kind)
		return
	}
	if kind == "" {
		return
	}

	var v map[string]any
	if err := json.Unmarshal([]byte(got.body), &v); err != nil {
		c.t.Errorf("%s %s: %v: %s", method, path, err, got.body)
		return
	}
	for _, diff := range c.checkValue(c.resolve(media[kind])["schema"], v, "the answer") {
		c.t.Errorf("%s %s: %s", method, path, diff)
	}

	if messages, _ := v["messages"].([]any); len(messages) > 0 {
		v = c.resolve(messages[0])
	}
	for name, params := range map[string][]string{"lease": {"lease", "id"}, "token": {"token"}, "id": {"id"}, "latch": {"latch", "id"}} {
		if value := v[name]; value != nil && value != "" {
			for _, param := range params {
				if number, ok := value.(float64); ok {
					value = int64(number)
				}
				c.values[param] = fmt.Sprint(value)
			}
		}
	}
}

// TestExamples sends each example request in openapi.yaml, and checks that the response has exactly the described fields.
func TestExamples(t *testing.T) {
	c := caller{openAPI: new(openAPI), t: t, addr: startNode(t, nil), values: map[string]string{}}
	if err := yaml.Unmarshal([]byte(call(t, http.MethodGet, c.addr, "/v1/openapi.yaml", "").wantStatus(t, http.StatusOK).body), c.openAPI); err != nil {
		t.Fatal(err)
	}

	tried := map[string]bool{}
	for _, line := range strings.Split(strings.TrimSpace(`
PUT /keys/{key}
PUT /keys/{key} prev=true
GET /keys/{key}
GET /keys/{key} stale=true
POST /keys/{key}
POST /keys/{key} ensure_ttl
PATCH /keys/{key}
PATCH /keys/{key} prev=true
GET /keys
GET /keys prefix
GET /keys limit=1
GET /keys folders=true
GET /keys contains=i
GET /usage
GET /history/{key}
GET /watch initial=true
POST /txn
POST /txn
POST /txn-batch
POST /idempotency-keys
POST /conflicts
POST /latches expected
POST /txn latch
DELETE /latches/{id}
POST /leases
GET /leases
GET /leases/{id}
POST /leases/{id}
DELETE /leases/{id}
POST /locks/{name} ttl
GET /locks
GET /locks/{name}
GET /locks/{name} holder=0 wait=1m
DELETE /locks/{name}
POST /queues/{name}
GET /queues
GET /queues sort
GET /queues/{name}
GET /queues/{name}/waiting
GET /queues/{name}/dead
POST /queues/{name}/pop
POST /queues/{name}/{id}/renew
POST /queues/{name}/{id}/release
POST /queues/{name}/pop
POST /queues/{name}/{id}/nack
POST /queues/{name}/pop
DELETE /queues/{name}/{id}
POST /queues/{name}/pop
POST /queues/{name} delay=1h
POST /queues/{name}
POST /queues/{name}/pop
POST /queues/{name}/{id}/nack max_attempts=1
GET /queues/{name}/dead
POST /queues/{name}/dead/{id}/retry
POST /queues/{name}/pop
POST /queues/{name}/{id}/nack max_attempts=1
GET /queues/{name}/dead
DELETE /queues/{name}/dead/{id}
POST /queues/{name}
POST /queues/{name}/pop
GET /queues/{name}/taken contains=0 preview=1
GET /queues/{name}/messages/{id} preview=1
GET /queues/{name}/delayed
POST /queues/{name}/{id}/cancel
POST /queues/{name} job=order-17
POST /queues/{name} job=order-17
POST /queues/{name} job=order-17 replace=true
GET /queues/{name}/waiting
GET /queues/{name}/job
PUT /queues/{name}/job
POST /queues/{name}/cancel job=order-17
POST /queues/{name}/cancel job=order-17
POST /queues/{name}/dead/retry
POST /queues/{name}/dead/drop
POST /queues/{name}
POST /queues/{name}/batch/pop count=2 worker
POST /queues/{name}/settle worker
POST /queues/{name}
GET /queue-sets/{prefix}/source
POST /queue-sets/{prefix}/pop count=2 worker
POST /queue-sets/{prefix}/settle worker
POST /queues/{name}/pause
POST /queues/{name}/resume
POST /queues/{name}/purge
GET /queues/{name}
DELETE /keys/{key} prev=true
DELETE /keys prefix
GET /cluster
GET /plan
GET /samples
GET /samples node
GET /findings
GET /top
GET /archives
GET /access
GET /whoami`), "\n") {
		f := strings.Fields(line)
		c.callExample(f[0], f[1], f[2:]...)
		tried[f[0]+" "+f[1]] = true
	}

	for path, methods := range c.Paths {
		for method := range methods {
			if name := strings.ToUpper(method) + " " + path; method != "parameters" && !tried[name] {
				t.Errorf("the test does not call %s", name)
			}
		}
	}

	for _, invalid := range []struct{ method, path string }{
		{"GET", "/keys/none"}, {"GET", "/keys?limit=many"}, {"POST", "/nothing"}, {"PATCH", "/keys/a"}, {"DELETE", "/locks/none?token=7"}, {"GET", "/leases/none"},
	} {
		got := call(t, invalid.method, c.addr, "/v1"+invalid.path, "")
		var v any
		got.decodeInto(t, &v)
		if diffs := c.checkValue(c.Parts["schemas"]["Error"], v, "the error"); got.StatusCode < 400 || len(diffs) > 0 {
			t.Errorf("%s %s: %s: %v", invalid.method, invalid.path, got.Status, diffs)
		}
	}
}
