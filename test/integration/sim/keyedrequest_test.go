package sim

import (
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"
)

// keyedHost sends the requests. The address exists only in the simulated network.
const keyedHost = "192.0.2.200"

// keyedRequest is an HTTP request with an idempotency key.
type keyedRequest struct {
	key, token, ifMatch string
	line                string // METHOD PATH [BODY]
	certificate         *tls.Certificate
	isRetry             bool     // send the header that says so
	isBatched           bool     // see exchangeInBatch
	book                *keyBook // if set, it replaces key; see also withEachKindOfKey
}

type keyedResponse struct {
	status     int
	etag, body string
}

func (r keyedRequest) send(ctx context.Context, c *Cluster, node string) (keyedResponse, error) {
	if book, ok := defaultBooks.Load(c); ok && r.book == nil {
		r.book = book.(*keyBook)
	}
	if r.book != nil && r.key != "" {
		return r.book.send(ctx, r, c, node)
	}
	resp, _, err := r.exchange(ctx, c, node)
	return resp, err
}

// exchange sends the request as it is, and also returns the key that the response offers.
func (r keyedRequest) exchange(ctx context.Context, c *Cluster, node string) (_ keyedResponse, nextKey string, err error) {
	if r.isBatched {
		return r.exchangeInBatch(ctx, c, node)
	}
	method, rest, _ := strings.Cut(r.line, " ")
	path, body, _ := strings.Cut(rest, " ")
	host := c.Net.Host(keyedHost)
	transport := &http.Transport{
		DialContext:       func(_ context.Context, _, addr string) (net.Conn, error) { return host.Dial(ctx, addr) },
		TLSClientConfig:   c.ClientTLS(),
		DisableKeepAlives: true,
	}
	defer transport.CloseIdleConnections()
	if r.certificate != nil {
		transport.TLSClientConfig.Certificates = []tls.Certificate{*r.certificate}
	}
	scheme := "http://"
	if transport.TLSClientConfig != nil {
		scheme = "https://"
	}

	req, err := http.NewRequestWithContext(ctx, method, scheme+net.JoinHostPort(node, HTTPPort)+"/v1/"+path, strings.NewReader(body))
	if err != nil {
		return keyedResponse{}, "", err
	}
	for name, value := range map[string]string{"Idempotency-Key": r.key, "Authorization": r.token, "If-Match": r.ifMatch} {
		if value != "" {
			req.Header.Set(name, value)
		}
	}
	if r.isRetry {
		req.Header.Set("Idempotency-Retry", "1")
	}

	resp, err := transport.RoundTrip(req)
	if err != nil {
		return keyedResponse{}, "", err
	}
	defer resp.Body.Close()
	data, err := io.ReadAll(resp.Body)
	return keyedResponse{resp.StatusCode, resp.Header.Get("ETag"), string(data)}, resp.Header.Get("Next-Idempotency-Key"), err
}

func (r keyedRequest) want(t *testing.T, c *Cluster, node string, status int) keyedResponse {
	t.Helper()
	resp, err := r.send(timeoutContext(t, time.Minute), c, node)
	noError(t, err)
	if resp.status != status {
		t.Fatalf("%s on %s: got %v, want status %d", r.line, node, resp, status)
	}
	return resp
}

func (r keyedRequest) wantNumber(t *testing.T, c *Cluster, number string) {
	t.Helper()
	if got := r.want(t, c, "n1", http.StatusOK).field("number"); got != number {
		t.Errorf("%s with key %s: got %s, want %s", r.line, r.key, got, number)
	}
}

// field returns a top-level field of the body, or "".
func (r keyedResponse) field(name string) string {
	var fields map[string]json.RawMessage
	_ = json.Unmarshal([]byte(r.body), &fields)
	return strings.Trim(string(fields[name]), `"`)
}

// keyBook replaces the keys that a test has chosen with issued ones.
type keyBook struct {
	// isClient makes it use the keys that responses offer, as a client does. Like a proxy, it may not mark the first duplicate.
	isClient bool

	mu        sync.Mutex
	issued    map[string]string // by the test's key
	sends     map[string]int    // by the test's key
	latest    string            // the test's key that was new most recently
	offered   string            // by a response to latest
	offeredAt time.Time
}

func newKeyBook(isClient bool) *keyBook {
	return &keyBook{isClient: isClient, issued: make(map[string]string), sends: make(map[string]int)}
}

// defaultBooks has the *keyBook for the requests to a *Cluster, if they use issued keys.
var defaultBooks sync.Map

// withEachKindOfKey runs a test twice. Its requests have arbitrary keys, or issued ones once it has passed its cluster to use.
func withEachKindOfKey(t *testing.T, test func(t *testing.T, use func(*Cluster))) {
	t.Run("arbitrary", func(t *testing.T) { test(t, func(*Cluster) {}) })
	t.Run("issued", func(t *testing.T) {
		test(t, func(c *Cluster) {
			defaultBooks.Store(c, newKeyBook(false /* isClient */))
			t.Cleanup(func() { defaultBooks.Delete(c) })
		})
	})
}

func (b *keyBook) send(ctx context.Context, r keyedRequest, c *Cluster, node string) (keyedResponse, error) {
	name := r.key
	if !b.assign(name, "") {
		resp, _, err := keyedRequest{token: r.token, certificate: r.certificate, line: "POST idempotency-keys"}.exchange(ctx, c, node)
		switch {
		case err == nil && resp.status == http.StatusOK:
			b.assign(name, resp.field("key"))
		default:
			return resp, err
		}
	}

	b.mu.Lock()
	r.key = b.issued[name]
	isUnmarked := b.isClient && b.sends[name] == 1 && rand.N(2) == 0
	r.isRetry = b.sends[name] > 0 && !isUnmarked
	b.sends[name]++
	b.mu.Unlock()

	resp, next, err := r.exchange(ctx, c, node)
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.isClient && err == nil && next != "" && name == b.latest {
		b.offered = next
		b.offeredAt = time.Now()
	}
	return resp, err
}

// assign gives a new name the offered key, or else the given one, and reports whether the name has a key.
func (b *keyBook) assign(name, key string) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	if time.Since(b.offeredAt) < 10*time.Second {
		key = cmp.Or(b.offered, key)
	}
	if b.issued[name] == "" && key != "" {
		b.issued[name] = key
		b.latest = name
		b.offered = ""
	}
	return b.issued[name] != ""
}

// isAcknowledged reports whether a later request may have ended the replays of this one.
func (r keyedRequest) isAcknowledged() bool {
	if r.book == nil {
		return false
	}
	r.book.mu.Lock()
	defer r.book.mu.Unlock()
	return r.book.latest != r.key
}
