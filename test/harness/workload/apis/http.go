package apis

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strings"
)

// object is a JSON object.
type object = map[string]any

// httpRequest is a request to the HTTP API or the Consul API.
type httpRequest struct {
	method, path string
	header       map[string]string
	body         any // a string is sent as it is, and anything else as JSON
}

// openHTTP sends a request to a random node.
func (r *round) openHTTP(ctx context.Context, in httpRequest) (*http.Response, error) {
	body, err := json.Marshal(in.body)
	if err != nil {
		return nil, err
	}
	if text, ok := in.body.(string); ok || in.body == nil {
		body = []byte(text)
	}
	scheme := "http://"
	if r.TLS != nil {
		scheme = "https://"
	}

	req, err := http.NewRequestWithContext(ctx, in.method, scheme+r.Addrs[r.randomNode()]+"/v1/"+in.path, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	for name, value := range in.header {
		req.Header.Set(name, value)
	}
	if r.Token != "" {
		req.Header.Set("Authorization", "Bearer "+r.Token)
	}

	r.logf("%s %s", req.Method, req.URL)
	resp, err := r.http.Do(req)
	if err != nil && !errors.Is(err, errRejected) {
		err = fmt.Errorf("%w: %w", errUnknown, err)
	}
	return resp, err
}

// decodeResponse decodes the body into out, unless that is nil. classify returns the meaning of a failure.
func decodeResponse(resp *http.Response, out any, classify func(status int, body string) error) error {
	body, err := io.ReadAll(resp.Body)
	switch {
	case err != nil:
		return fmt.Errorf("%w: %w", errUnknown, err)
	case resp.StatusCode != http.StatusOK:
		return fmt.Errorf("%w: %d %s", classify(resp.StatusCode, string(body)), resp.StatusCode, bytes.TrimSpace(body))
	case out == nil:
		return nil
	}
	return json.Unmarshal(body, out)
}

var errUnexpectedStatus = errors.New("unexpected status")

func classifyHTTP(status int, body string) error {
	switch {
	case status == http.StatusGatewayTimeout, strings.Contains(body, `"request_expired"`):
		return errUnknown
	case status == http.StatusServiceUnavailable, strings.Contains(body, `"attempt_void"`):
		return errRejected
	case status == http.StatusGone:
		return errCompacted
	case status == http.StatusPreconditionFailed, strings.Contains(body, `"locked"`):
		return errConflict
	case status == http.StatusNotFound, strings.Contains(body, `"not_held"`):
		return errNotFound
	}
	return errUnexpectedStatus
}

func (r *round) callHTTP(ctx context.Context, in httpRequest, out any) error {
	resp, err := r.openHTTP(ctx, in)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	return decodeResponse(resp, out, classifyHTTP)
}

// httpKeys is a keyStore.
type httpKeys struct {
	*round
	prefix string
}

type httpKeyValue struct {
	Key, Text   string
	ModRevision uint64 `json:"mod_revision"`
}

func playHTTPKeys(ctx context.Context, r *round) error {
	return playKeys(ctx, r, httpKeys{r, r.keyPrefix()})
}

func (h httpKeys) read(ctx context.Context) (s snapshot, err error) {
	path := fmt.Sprintf("keys?prefix=%s&limit=%d", url.QueryEscape(h.prefix), 1+h.rng.IntN(2*keyCount))
	for token := ""; ; {
		var page struct {
			KVs       []httpKeyValue
			Revision  uint64
			NextToken string `json:"next_token"`
		}
		err := h.callHTTP(ctx, httpRequest{method: http.MethodGet, path: path + token}, &page)
		for _, kv := range page.KVs {
			err = worstError(err, s.set(h.prefix, kv.Key, kv.Text, kv.ModRevision))
		}
		s.revision = page.Revision
		if err != nil || page.NextToken == "" {
			return s, err
		}
		token = "&token=" + url.QueryEscape(page.NextToken)
	}
}

func (h httpKeys) apply(ctx context.Context, w keyWrite) error {
	if len(w.keys) > 1 {
		return h.applyTxn(ctx, w)
	}

	req := httpRequest{method: http.MethodPut, path: fmt.Sprint("keys/", h.prefix, w.keys[0]), body: w.value}
	if w.value == "" {
		req.method = http.MethodDelete
	}
	if w.expectedRevision != 0 {
		req.header = map[string]string{"If-Match": fmt.Sprint(w.expectedRevision)}
	} else if w.conditional {
		req.header = map[string]string{"If-None-Match": "*"}
	}
	return h.callHTTP(ctx, req, nil)
}

func (h httpKeys) applyTxn(ctx context.Context, w keyWrite) error {
	var ops []object
	for _, i := range w.keys {
		if key := fmt.Sprint(h.prefix, i); w.value == "" {
			ops = append(ops, object{"delete": object{"key": key}})
		} else {
			ops = append(ops, object{"put": object{"key": key, "value": w.value}})
		}
	}
	if w.deletesAll() {
		ops = []object{{"delete": object{"prefix": h.prefix}}}
	}
	txn := object{"then": ops}
	if w.conditional {
		txn["if"] = []object{{"key": fmt.Sprint(h.prefix, w.keys[0]), "mod_revision": w.expectedRevision}}
	}

	var result struct{ Succeeded bool }
	err := h.callHTTP(ctx, httpRequest{method: http.MethodPost, path: "txn", body: txn}, &result)
	if err == nil && !result.Succeeded {
		return errConflict
	}
	return err
}

func (h httpKeys) nextChange(ctx context.Context, s snapshot) (snapshot, error) {
	resp, err := h.openHTTP(ctx, httpRequest{
		method: http.MethodGet,
		path:   "watch?prefix=" + url.QueryEscape(h.prefix),
		header: map[string]string{"Last-Event-ID": fmt.Sprint(s.revision)},
	})
	if err != nil {
		return s, err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return s, decodeResponse(resp, nil, classifyHTTP)
	}

	fields := make(map[string]string)
	for lines := bufio.NewScanner(resp.Body); lines.Scan(); {
		if line := lines.Text(); line != "" {
			name, value, _ := strings.Cut(line, ": ")
			fields[name] = value
			continue
		}

		if fields["event"] == "put" || fields["event"] == "delete" {
			var kv httpKeyValue
			if err := json.Unmarshal([]byte(fields["data"]), &kv); err != nil {
				return s, err
			}
			// Only the last event of a revision has an ID.
			if err := s.set(h.prefix, kv.Key, kv.Text, kv.ModRevision); err != nil || fields["id"] != "" {
				return s, err
			}
		}
		clear(fields)
	}
	return s, fmt.Errorf("%w: the event stream was closed", errUnknown)
}

// httpLock is a lockService.
type httpLock struct{ *round }

func playHTTPLocks(ctx context.Context, r *round) error { return playSessions(ctx, r, httpLock{r}, 0) }

func (h httpLock) open(ctx context.Context) (string, error) {
	var granted struct{ Lease string }
	err := h.callHTTP(ctx, httpRequest{method: http.MethodPost, path: fmt.Sprintf("leases?ttl=%v&lock=%s", sessionTTL, h.name)}, &granted)
	return granted.Lease, err
}

func (h httpLock) renew(ctx context.Context, id string) error {
	return h.callHTTP(ctx, httpRequest{method: http.MethodPost, path: "leases/" + id}, nil)
}

func (h httpLock) destroy(ctx context.Context, id string) error {
	return h.callHTTP(ctx, httpRequest{method: http.MethodDelete, path: "leases/" + id}, nil)
}

func (h httpLock) acquire(ctx context.Context, id string) (uint64, error) {
	path := "locks/" + h.name + "?lease=" + id
	if h.oneIn(2) {
		path += "&wait=1s"
	}
	var granted struct{ Token uint64 }
	err := h.callHTTP(ctx, httpRequest{method: http.MethodPost, path: path}, &granted)
	return granted.Token, err
}

func (h httpLock) release(ctx context.Context, _ string, token uint64) error {
	return h.callHTTP(ctx, httpRequest{method: http.MethodDelete, path: fmt.Sprintf("locks/%s?token=%d", h.name, token)}, nil)
}

func (h httpLock) holder(ctx context.Context) (string, error) {
	var lock struct {
		Queue []struct {
			Held  bool
			Lease string
		}
	}
	err := h.callHTTP(ctx, httpRequest{method: http.MethodGet, path: "locks/" + h.name}, &lock)

	var holders []string
	for _, ticket := range lock.Queue {
		if ticket.Held {
			holders = append(holders, ticket.Lease)
		}
	}
	return strings.Join(holders, " and "), err
}
