// Package web tests the HTTP API and the dashboard on real nodes.
package web

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"io"
	"net/http"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/test/harness/inmemory"
	"github.com/kvd-io/kvd/test/harness/testnode"
)

func TestMain(m *testing.M) { os.Exit(inmemory.Run(m)) }

// startNode starts a node with the HTTP API, and returns its address.
func startNode(t *testing.T, change func(*server.Config)) string {
	t.Helper()
	cfg := testnode.Config(t)
	if change != nil {
		change(&cfg)
	}
	return testnode.Open(t, cfg).HTTPAddr()
}

// response is the response to a call, and its body.
type response struct {
	*http.Response
	body string
}

// call makes a call. headers are pairs of a name and a value. The path is not cleaned.
func call(t *testing.T, method, addr, path, body string, headers ...string) response {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, method, "http://"+addr+path, strings.NewReader(body))
	if err != nil {
		t.Fatal(err)
	}
	for i := 0; i < len(headers); i += 2 {
		req.Header.Set(headers[i], headers[i+1])
		if headers[i] == "Host" {
			req.Host = headers[i+1]
		}
	}
	return send(t, req)
}

func send(t *testing.T, req *http.Request) response {
	t.Helper()
	resp, err := http.DefaultTransport.RoundTrip(req) // does not follow redirects
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	data, err := io.ReadAll(resp.Body)
	if err != nil {
		t.Fatal(err)
	}
	return response{resp, string(data)}
}

// wantStatus fails the test unless the response has the given status.
func (a response) wantStatus(t *testing.T, status int) response {
	t.Helper()
	if a.StatusCode != status {
		t.Fatalf("%s %s: %s, want %d\n%s", a.Request.Method, a.Request.URL, a.Status, status, a.body)
	}
	return a
}

// decodeInto decodes the response body.
func (a response) decodeInto(t *testing.T, v any) {
	t.Helper()
	dec := json.NewDecoder(strings.NewReader(a.body))
	if err := dec.Decode(v); err != nil {
		t.Fatalf("%s %s: %v\n%s", a.Request.Method, a.Request.URL, err, a.body)
	}
}

// eventReader reads the events of a watch.
type eventReader struct {
	*bufio.Scanner
	close func() error
}

func watch(t *testing.T, addr, query string, headers ...string) *eventReader {
	t.Helper()
	req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "http://"+addr+"/v1/watch?"+query, nil)
	if err != nil {
		t.Fatal(err)
	}
	for i := 0; i < len(headers); i += 2 {
		req.Header.Set(headers[i], headers[i+1])
	}

	resp, err := http.DefaultTransport.RoundTrip(req)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { resp.Body.Close() })
	if resp.StatusCode != http.StatusOK || resp.Header.Get("Content-Type") != "text/event-stream" {
		t.Fatalf("watch: %s %v", resp.Status, resp.Header)
	}

	e := &eventReader{bufio.NewScanner(resp.Body), resp.Body.Close}
	e.Split(func(data []byte, _ bool) (int, []byte, error) {
		if i := bytes.Index(data, []byte("\n\n")); i >= 0 {
			return i + 2, data[:i], nil
		}
		return 0, nil, nil
	})
	return e
}

// next returns the fields of the next event, except for progress.
func (e *eventReader) next(t *testing.T) map[string]string {
	t.Helper()
	for e.Scan() {
		fields := map[string]string{}
		for line := range strings.Lines(e.Text()) {
			name, value, _ := strings.Cut(strings.TrimSuffix(line, "\n"), ": ")
			fields[name] = value
		}
		if fields["event"] != "progress" {
			return fields
		}
	}
	t.Fatalf("the watch has ended: %v", e.Err())
	return nil
}
