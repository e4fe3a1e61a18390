package sim

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
)

// httpCaller runs read-modify-write loops over HTTP, as the Python and TypeScript clients do.
type httpCaller struct {
	send func(ctx context.Context, line string) (keyedResponse, error)
	work time.Duration // between the reads and the commit
	// omitsExpected requests latches as the manual's example does.
	omitsExpected bool
}

// httpUpdate is what it took to commit.
type httpUpdate struct{ attempts, latches, dismissals int }

// httpCaller returns a caller that keeps its connections open.
func (f *txnFleet) httpCaller(host, node string) httpCaller {
	httpClient := f.HTTPClient(host)
	httpClient.CheckRedirect = func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	transport := httpClient.Transport.(*http.Transport)
	transport.DisableKeepAlives = false
	transport.MaxIdleConnsPerHost = 1000
	f.running.Go(func() {
		<-f.ctx.Done()
		time.Sleep(time.Second)
		transport.CloseIdleConnections()
	})

	return httpCaller{send: func(ctx context.Context, line string) (keyedResponse, error) {
		method, rest, _ := strings.Cut(line, " ")
		path, body, _ := strings.Cut(rest, " ")
		req, err := http.NewRequestWithContext(ctx, method, "http://"+net.JoinHostPort(node, HTTPPort)+"/v1/"+path, strings.NewReader(body))
		if err != nil {
			return keyedResponse{}, err
		}
		resp, err := httpClient.Do(req)
		if err != nil {
			return keyedResponse{}, err
		}
		defer resp.Body.Close()
		data, err := io.ReadAll(resp.Body)
		return keyedResponse{resp.StatusCode, resp.Header.Get("ETag"), string(data)}, err
	}}
}

// increment adds one to each of the keys. It fails with client.ErrUnavailable or client.ErrOutcomeUnknown.
func (h httpCaller) increment(ctx context.Context, keys ...string) (u httpUpdate, err error) {
	for latch := ""; ; {
		u.attempts++
		began := time.Now()
		txn, err := h.prepare(ctx, keys)
		if err != nil {
			return u, err
		}
		took := time.Since(began)

		commit := "POST txn"
		if latch != "" {
			commit += "?latch=" + latch
			u.latches++
		}
		resp, err := h.send(ctx, commit+" "+txn)
		if err != nil || resp.status != http.StatusOK {
			return u, fmt.Errorf("%w: commit: %v: %w", client.ErrOutcomeUnknown, resp, err)
		}
		if resp.field("succeeded") == "true" {
			return u, nil
		}

		if latch != "" {
			took = time.Since(began)
		}
		latch = h.awaitLatch(ctx, txn, took, &u)
	}
}

// prepare reads the keys, and returns the transaction that increments them.
func (h httpCaller) prepare(ctx context.Context, keys []string) (string, error) {
	var compares, puts []string
	for _, key := range keys {
		resp, err := h.send(ctx, "GET keys/"+key)
		if err == nil && resp.status == http.StatusNotFound {
			resp = keyedResponse{status: http.StatusOK, etag: "0"}
		}
		if err != nil || resp.status != http.StatusOK {
			return "", fmt.Errorf("%w: get: %v: %w", client.ErrUnavailable, resp, err)
		}
		n, _ := strconv.Atoi(resp.body)
		compares = append(compares, fmt.Sprintf(`{"key":%q,"mod_revision":%s}`, key, strings.Trim(resp.etag, `"`)))
		puts = append(puts, fmt.Sprintf(`{"put":{"key":%q,"text":"%d"}}`, key, n+1))
	}
	time.Sleep(h.work)
	return fmt.Sprintf(`{"if":[%s],"then":[%s]}`, strings.Join(compares, ","), strings.Join(puts, ",")), nil
}

// awaitLatch returns a latch, or "".
func (h httpCaller) awaitLatch(ctx context.Context, txn string, took time.Duration, u *httpUpdate) string {
	if h.omitsExpected {
		took = 0
	}
	for since := uint64(0); ; u.dismissals++ {
		resp, _ := h.send(ctx, fmt.Sprintf("POST latches?expected=%dms&since=%d %s", took.Milliseconds()+1, since, txn))
		if resp.status != http.StatusTemporaryRedirect {
			return resp.field("latch")
		}
		var dismissal struct{ Error struct{ Revision uint64 } }
		_ = json.Unmarshal([]byte(resp.body), &dismissal)
		since = dismissal.Error.Revision
	}
}

// addOne is httpCaller.increment in Go.
func addOne(ctx context.Context, cl *client.Client, work time.Duration, keys ...string) error {
	_, err := cl.Transact(ctx, func(tx *client.Tx) error {
		for _, key := range keys {
			kv, err := tx.Get(key)
			if err != nil && !errors.Is(err, client.ErrNotFound) {
				return err
			}
			n, _ := strconv.Atoi(string(kv.Value))
			if err := tx.Put(key, []byte(strconv.Itoa(n+1))); err != nil {
				return err
			}
		}
		time.Sleep(work)
		return nil
	})
	return err
}
