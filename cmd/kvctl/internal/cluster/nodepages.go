package cluster

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/proto/secure"
)

const (
	// dialTimeout bounds the connection to a node, and pageTimeout the whole request for a page.
	dialTimeout = 3 * time.Second
	pageTimeout = 10 * time.Second
	// maxPageBytes bounds how many bytes of a page are read.
	maxPageBytes = 16 << 20
)

var errNoCA = errors.New("the node's HTTP port requires TLS: pass --ca FILE or --tls-dir DIR")

// pageReader reads pages from the HTTP ports of nodes, with the credentials of kvctl.
type pageReader struct {
	http   *http.Client
	source *secure.Source // nil: no CA was given, so only ports without TLS can be read
	token  string
}

// openPages returns a pageReader, which has to be closed.
func openPages(a *cli.App) (*pageReader, error) {
	token, err := a.ReadToken()
	if err != nil {
		return nil, err
	}
	p := &pageReader{token: token}
	if dir := a.TLSDir + a.CA; dir != "" {
		p.source, err = secure.Open(secure.Config{Read: secure.DirReader(dir)})
		if err != nil {
			return nil, &cli.TargetError{Err: err}
		}
	}
	dialer := &net.Dialer{Timeout: dialTimeout}
	p.http = &http.Client{
		Transport:     &http.Transport{DialContext: dialer.DialContext, DialTLSContext: p.dialTLS}, // without a proxy
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
		Timeout:       pageTimeout,
	}
	return p, nil
}

func (p *pageReader) dialTLS(ctx context.Context, network, addr string) (net.Conn, error) {
	conn, err := (&net.Dialer{Timeout: dialTimeout}).DialContext(ctx, network, addr)
	if err != nil {
		return nil, err
	}
	host, _, _ := net.SplitHostPort(addr) // valid, because the dial succeeded
	cfg := p.source.ConfigToServer(host)
	cfg.NextProtos = []string{secure.ProtoHTTP1}
	return secure.HandshakeAsClient(ctx, conn, cfg)
}

// Close closes the connections.
func (p *pageReader) Close() {
	p.http.CloseIdleConnections()
	if p.source != nil {
		p.source.Close()
	}
}

// page returns a page of a node. Status 503 is accepted, because it comes with the reason why a node is not ready.
func (p *pageReader) page(ctx context.Context, n client.MapNode, path string) ([]byte, error) {
	scheme := "http"
	if n.TLS {
		if p.source == nil {
			return nil, errNoCA
		}
		scheme = "https"
	}

	req, err := http.NewRequestWithContext(ctx, http.MethodGet, scheme+"://"+n.HTTPAddr+path, nil)
	if err != nil {
		return nil, err
	}
	if p.token != "" && (n.TLS || secure.IsLoopback(n.HTTPAddr)) { // never send the token in plaintext over a network
		req.Header.Set("Authorization", "Bearer "+p.token)
	}

	resp, err := p.http.Do(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()

	switch resp.StatusCode {
	case http.StatusOK, http.StatusServiceUnavailable:
		return io.ReadAll(io.LimitReader(resp.Body, maxPageBytes))
	case http.StatusUnauthorized, http.StatusForbidden:
		reason, _ := io.ReadAll(io.LimitReader(resp.Body, 1<<10))
		return nil, fmt.Errorf("the node returned %s: %s", resp.Status, reason)
	default:
		return nil, fmt.Errorf("the node returned %s", resp.Status)
	}
}
