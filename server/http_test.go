package server_test

import (
	"io"
	"net/http"
	"strings"
	"testing"
)

// TestLoopbackPagesNeedLocalHostName: a web page whose own host name resolves to 127.0.0.1 cannot read the node's pages.
func TestLoopbackPagesNeedLocalHostName(t *testing.T) {
	cfg := newCluster(t, 1).config("n1")
	cfg.AdvertiseHTTP = "n1.example:7402"
	n := openNode(t, cfg)

	for host, want := range map[string]int{
		"localhost": http.StatusOK, "LocalHost.": http.StatusOK, "kvd.localhost": http.StatusOK, "N1.Example": http.StatusOK,
		"localhost:7402": http.StatusOK, "127.0.0.1": http.StatusOK, "[::1]:7402": http.StatusOK, n.HTTPAddr(): http.StatusOK,
		"evil.example": http.StatusMisdirectedRequest, "localhost.evil.example:7402": http.StatusMisdirectedRequest,
		"127.0.0.1.evil.example": http.StatusMisdirectedRequest,
	} {
		req, err := http.NewRequestWithContext(testContext(t), http.MethodGet, "http://"+n.HTTPAddr()+"/livez", nil)
		if err != nil {
			t.Fatal(err)
		}
		req.Host = host
		resp, err := http.DefaultClient.Do(req)
		if err != nil {
			t.Fatal(err)
		}

		body, err := io.ReadAll(resp.Body)
		resp.Body.Close()
		if err != nil || resp.StatusCode != want {
			t.Errorf("for %s: %s %q, %v", host, resp.Status, body, err)
		}
		if want != http.StatusOK && !strings.Contains(string(body), n.HTTPAddr()) {
			t.Errorf("for %s: %q does not say how to call it", host, body)
		}
	}
}
