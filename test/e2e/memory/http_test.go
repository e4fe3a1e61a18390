//go:build memory && linux

package memory

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"regexp"
	"strings"
	"sync/atomic"
	"syscall"
)

const httpListKeys = 40

var httpCases = []loadCase{
	{name: "http-get-unread", fill: fillNative(hotKeys, mib), load: httpGetUnread, probe: probeHTTP},
	{name: "http-list", short: true, fill: fillNative(httpListKeys, mib), load: httpList, probe: probeHTTP},
	{name: "http-put", load: httpPutBurst, probe: probeHTTP},
	{name: "http-watchers-unread", load: httpWatchersUnread, probe: probeHTTP},
	{name: "http-idle", load: idleConnections(openHTTP), probe: probeHTTP},
}

var errOutcomeUnknown = errors.New("outcome unknown")

// httpClient is a client of the HTTP or the Consul port.
type httpClient struct {
	transport *http.Transport
	addr      string
	key       string // the idempotency key of every request, if any
}

func (n *node) dialHTTP(addr, host string) httpClient {
	dial := func(ctx context.Context, _, addr string) (net.Conn, error) { return dialFrom(host)(ctx, addr) }
	transport := &http.Transport{MaxIdleConnsPerHost: 1000, DialContext: dial}
	n.t.Cleanup(transport.CloseIdleConnections)
	return httpClient{transport: transport, addr: addr}
}

// do makes one attempt at a request.
func (c httpClient) do(ctx context.Context, method, path string, body []byte) ([]byte, http.Header, error) {
	req, err := http.NewRequestWithContext(ctx, method, "http://"+c.addr+path, bytes.NewReader(body))
	if err != nil {
		return nil, nil, err
	}
	if c.key != "" {
		req.Header.Set("Idempotency-Key", c.key)
	}
	resp, err := c.transport.RoundTrip(req)
	if err != nil {
		return nil, nil, err
	}
	defer resp.Body.Close()
	data, err := io.ReadAll(resp.Body)
	switch resp.StatusCode {
	case http.StatusOK:
		return data, resp.Header, err
	case http.StatusServiceUnavailable, http.StatusInternalServerError:
		// Clients of the HTTP API retry after 503, and Consul clients after 500.
		return nil, nil, fmt.Errorf("%w: %s: %s", errOverloaded, resp.Status, data)
	case http.StatusGatewayTimeout:
		return nil, nil, fmt.Errorf("%w: %s", errOutcomeUnknown, data)
	}
	return nil, nil, fmt.Errorf("%s %s: %s: %s", method, path, resp.Status, data)
}

// get retries while the node is overloaded.
func (c httpClient) get(ctx context.Context, path string) (data []byte, err error) {
	err = retry(ctx, func() error {
		data, _, err = c.do(ctx, http.MethodGet, path, nil)
		return err
	})
	return data, err
}

func (c httpClient) put(ctx context.Context, path string, value []byte) error {
	_, _, err := c.do(ctx, http.MethodPut, path, value)
	// The transport keeps spare connections of a burst, which the node closes if no request arrives within seconds.
	if errors.Is(err, syscall.EPIPE) {
		return fmt.Errorf("%w: %w", errOverloaded, err)
	}
	return err
}

// probe returns a probe that writes and reads a small key, without retries.
func (c httpClient) probe(path string) func(context.Context) error {
	return func(ctx context.Context) error {
		if err := c.put(ctx, path, nil); err != nil {
			return err
		}
		_, _, err := c.do(ctx, http.MethodGet, path, nil)
		return err
	}
}

// burstFromHosts sends a request once on each of many connections, from eight hosts. At least one must succeed, and each
// response must contain a text count times. The others may be rejected or time out.
func (n *node) burstFromHosts(ctx context.Context, method, path string, body []byte, text string, count int) error {
	clients := make([]httpClient, 8)
	for i := range clients {
		clients[i] = n.dialHTTP(n.HTTPAddr, fmt.Sprint("127.0.0.", 10+i))
	}
	var served atomic.Int64
	err := burst(400, func(i int) error {
		data, _, err := clients[i%len(clients)].do(ctx, method, path, body)
		if isOverloaded(err) || errors.Is(err, errOutcomeUnknown) {
			return nil
		}
		served.Add(1)
		return wantCount(text, bytes.Count(data, []byte(text)), count, err)
	})
	n.t.Logf("%d requests were served", served.Load())
	if served.Load() == 0 {
		return errors.New("no request was served")
	}
	return err
}

// getUnread opens connections, pipelines requests on each, and never reads a response.
func (n *node) getUnread(ctx context.Context, addr, path string, connections, requests int) error {
	return inParallel(connections, 4, func(int) error {
		conn, err := dialFrom(loadHost)(ctx, addr)
		if err != nil {
			return err
		}
		n.keepOpen(conn)
		// The node may disconnect such a client at any time.
		io.WriteString(conn, strings.Repeat("GET "+path+" HTTP/1.1\r\nHost: "+addr+"\r\n\r\n", requests))
		return nil
	})
}

// readAfterUnread checks that clients that never read their responses do not starve one that does.
func (n *node) readAfterUnread(ctx context.Context, addr, path string) error {
	if err := n.getUnread(ctx, addr, path, 300, 20); err != nil {
		return err
	}
	n.awaitSteadyMemory()
	_, err := n.dialHTTP(addr, loadHost).get(ctx, path)
	return err
}

func probeHTTP(n *node, host string) func(context.Context) error {
	return n.dialHTTP(n.HTTPAddr, host).probe("/v1/keys/probe")
}

func httpGetUnread(ctx context.Context, n *node) error {
	return n.readAfterUnread(ctx, n.HTTPAddr, "/v1/keys/"+key(0))
}

var nextTokenRE = regexp.MustCompile(`"next_token":"(.+?)"`)

// httpList reads the first page on 50 connections, and all pages on one of them.
func httpList(ctx context.Context, n *node) error {
	c := n.dialHTTP(n.HTTPAddr, loadHost)
	return burst(50, func(i int) error {
		for keys, token := 0, ""; ; {
			page, err := c.get(ctx, "/v1/keys?prefix=big/0&token="+token)
			keys += bytes.Count(page, []byte(`"key":`))
			next := nextTokenRE.FindSubmatch(page)
			if next == nil || err != nil {
				return wantCount("keys", keys, httpListKeys, err)
			}
			if i > 0 {
				return nil
			}
			token = string(next[1])
		}
	})
}

func httpPutBurst(ctx context.Context, n *node) error {
	c := n.dialHTTP(n.HTTPAddr, loadHost)
	return burst(500, func(i int) error {
		return retry(ctx, func() error { return c.put(ctx, "/v1/keys/"+key(i), largeValue) })
	})
}

func httpWatchersUnread(ctx context.Context, n *node) error {
	if err := n.getUnread(ctx, n.HTTPAddr, "/v1/watch?key=hot", 190, 1); err != nil {
		return err
	}
	c := n.newClient(loadHost)
	return writeEvents(ctx, func() error { return put(ctx, c, "hot", largeValue) })
}

// openHTTP avoids the health checks, which succeed even if the node does not keep the connection.
func openHTTP(ctx context.Context, n *node) error {
	_, err := n.dialHTTP(n.HTTPAddr, loadHost).get(ctx, "/version")
	return err
}
