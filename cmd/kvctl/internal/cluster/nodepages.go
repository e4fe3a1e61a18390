package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/secure"
)

const (
	// dialTimeout bounds the connection to a node, and pageTimeout the whole request for a page.
	dialTimeout = 3 * time.Second
	pageTimeout = 10 * time.Second
	// maxPageBytes bounds how many bytes of a page are read.
	maxPageBytes = 16 << 20
	// versionPath is the page on which every release names its node.
	versionPath = "/version"
)

var errNoCA = errors.New("the node's HTTP port requires TLS: pass --ca FILE or --tls-dir DIR")

// pageReader fetches pages from the nodes' HTTP ports using kvctl's credentials.
type pageReader struct {
	http *http.Client
	// source is nil if no CA was given, in which case only plaintext ports can be read.
	source *secure.Source
	token  string
	// clusterID is the cluster to which the nodes must belong.
	clusterID string
}

// openPages returns a pageReader. The caller must close it.
func openPages(a *cli.App, clusterID string) (*pageReader, error) {
	token, err := a.ReadToken()
	if err != nil {
		return nil, err
	}

	p := &pageReader{token: token, clusterID: clusterID}
	if dir := a.TLSDir + a.CA; dir != "" {
		p.source, err = secure.Open(secure.Config{Read: secure.DirReader(dir)})
		if err != nil {
			return nil, &cli.TargetError{Err: err}
		}
	}

	dialer := &net.Dialer{Timeout: dialTimeout}
	p.http = &http.Client{
		// Unlike the default transport, this one ignores proxy settings.
		Transport:     &http.Transport{DialContext: dialer.DialContext, DialTLSContext: p.dialTLS},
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

// page fetches path from a node. It accepts status 503, whose body explains why the node is not ready.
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
	// Never send the token in plaintext over a network.
	confidential := n.TLS || secure.IsLoopback(n.HTTPAddr)
	if p.token != "" && confidential {
		req.Header.Set("Authorization", "Bearer "+p.token)
	}

	resp, err := p.http.Do(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()

	switch resp.StatusCode {
	case http.StatusOK, http.StatusServiceUnavailable:
		content, err := io.ReadAll(io.LimitReader(resp.Body, maxPageBytes))
		if err != nil {
			return nil, err
		}
		return content, p.checkSender(n, path, resp.Header, content)
	case http.StatusUnauthorized, http.StatusForbidden:
		reason, _ := io.ReadAll(io.LimitReader(resp.Body, 1<<10))
		return nil, fmt.Errorf("the node returned %s: %s", resp.Status, reason)
	default:
		return nil, fmt.Errorf("the node returned %s", resp.Status)
	}
}

// checkSender returns an error if a page came from another node than n. An advertised address can lead elsewhere: with the
// default --listen-http, all nodes advertise the same loopback address.
func (p *pageReader) checkSender(n client.MapNode, path string, header http.Header, content []byte) error {
	sender := header.Get("Kvd-Node")
	if sender == "" && path == versionPath { // the health pages name the node only to some callers
		return fmt.Errorf("the server at %s did not identify itself as a node: %.100s", n.HTTPAddr, content)
	}

	const advice = "run this command on the node's host, or set its --listen-http and --advertise-http to a reachable address"
	switch {
	case cmp.Or(header.Get("Kvd-Cluster"), p.clusterID) != p.clusterID:
		return fmt.Errorf("its HTTP address %s leads to another cluster: %s", n.HTTPAddr, advice)
	case cmp.Or(sender, n.ID) != n.ID:
		return fmt.Errorf("its HTTP address %s leads to node %s: %s", n.HTTPAddr, sender, advice)
	}
	return nil
}
