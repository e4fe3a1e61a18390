package web

import (
	"cmp"
	"io"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// mayBeEmpty lists the parameters for which an empty text has its literal meaning, or stands for the first page.
var mayBeEmpty = []string{"prefix", "start", "end", "contains", "token", "owner", "worker"}

// mustNotBeEmpty has the exceptions to mayBeEmpty.
var mustNotBeEmpty = []string{"deleteKeys prefix", "deleteKeys start", "deleteKeys end", "releaseLock token"}

// readFlags lists the boolean parameters of reads, which are true if they have no value.
var readFlags = []string{"stale", "reverse", "keys_only", "count_only", "folders", "internal", "initial", "prev", "dead"}

// freeText lists the parameters that accept any text.
var freeText = []string{"prefix", "start", "end", "contains", "owner", "worker", "key", "job", "lock", "node"}

// TestEmptyAndMistypedParameters: each parameter in openapi.yaml rejects an unset variable, as a shell or JavaScript expands it.
func TestEmptyAndMistypedParameters(t *testing.T) {
	t.Parallel()
	f := &fixture{t: t, addr: startNode(t, nil)}
	f.reset()
	_, operations := describeOperations(t, f.addr)
	for id, op := range operations {
		for _, param := range op.params {
			var values []string
			isReadFlag := op.method == http.MethodGet && slices.Contains(readFlags, param)
			if !isReadFlag && (!slices.Contains(mayBeEmpty, param) || slices.Contains(mustNotBeEmpty, id+" "+param)) {
				values = append(values, "")
			}
			if !slices.Contains(freeText, param) {
				values = append(values, "undefined", "%5Bobject+Object%5D")
			}

			_, request, ok := requestsFor(id, param)
			if !ok {
				request = cmp.Or(inputCases[id].base, regexp.MustCompile(`{\w+}`).ReplaceAllString(op.path[1:], "q"))
			}
			for _, value := range values {
				path, body := withParam(f.expand(strings.ReplaceAll(request, "$LATCH", "none")), param, value)
				if status, text := f.statusOf(op.method, path, body); status != http.StatusBadRequest {
					t.Errorf("%s %s: got %d %s, want 400", op.method, path, status, text)
				}
			}
		}
	}
}

// withParam returns the path and the body of a request in the form of fixture.observe, with another value for a parameter.
func withParam(request, param, value string) (path, body string) {
	parts := strings.SplitN(request+"||", "|", 4)
	path, query, _ := strings.Cut(parts[0], "?")
	pairs := slices.DeleteFunc(strings.Split(query, "&"), func(pair string) bool {
		name, _, _ := strings.Cut(pair, "=")
		return name == param || name == ""
	})
	return path + "?" + strings.Join(append(pairs, param+"="+value), "&"), parts[2]
}

// statusOf sends a request, and reads only the body of an error, because a watch would not end.
func (f *fixture) statusOf(method, path, body string) (status int, text []byte) {
	f.t.Helper()
	req, err := http.NewRequestWithContext(f.t.Context(), method, "http://"+f.addr+"/v1/"+path, strings.NewReader(body))
	if err != nil {
		f.t.Fatal(err)
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		f.t.Fatal(err)
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		text, _ = io.ReadAll(resp.Body)
	}
	return resp.StatusCode, text
}
