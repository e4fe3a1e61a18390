package probe

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"strings"
)

// httpRequest returns the request of an HTTP check.
func (t *Target) httpRequest(ctx context.Context) (*http.Request, error) {
	r, err := http.NewRequestWithContext(ctx, t.Method, t.HTTP, strings.NewReader(t.Body))
	if err != nil {
		return nil, err
	}
	isHTTP := r.URL.Scheme == "http" || r.URL.Scheme == "https"
	if !isHTTP || r.URL.Host == "" {
		return nil, fmt.Errorf("%q is no URL such as http://localhost:8080/health", t.HTTP)
	}

	r.Header.Set("User-Agent", "Consul Health Check")
	r.Header.Set("Accept", "text/plain, text/*, */*")
	for name, values := range t.Header {
		r.Header[http.CanonicalHeaderKey(name)] = values
	}
	if host := r.Header.Get("Host"); host != "" {
		r.Host = host
	}
	return r, nil
}

func (d *dialer) callHTTP(ctx context.Context, t *Target) (Status, string) {
	r, err := t.httpRequest(ctx)
	if err != nil {
		return Critical, err.Error()
	}

	// Connections are not reused, because the next check may have been registered by another host.
	transport := &http.Transport{
		DialContext:            d.dial,
		TLSClientConfig:        t.tlsConfig(r.URL.Hostname()),
		DisableKeepAlives:      true,
		MaxResponseHeaderBytes: 64 << 10,
	}
	// Unlike http.Client, RoundTrip does not follow redirects.
	resp, err := transport.RoundTrip(r)
	if err != nil {
		return Critical, err.Error()
	}
	defer resp.Body.Close()

	body, err := io.ReadAll(io.LimitReader(resp.Body, MaxOutput))
	if err != nil && len(body) == 0 {
		return Critical, err.Error()
	}

	text := strings.ToValidUTF8(string(body), "\uFFFD")
	output := fmt.Sprintf("HTTP %s %s: %s Output: %s", r.Method, t.HTTP, resp.Status, text)
	switch {
	case resp.StatusCode >= 200 && resp.StatusCode < 300:
		return Passing, output
	case resp.StatusCode == http.StatusTooManyRequests:
		return Warning, output
	default:
		return Critical, output
	}
}
