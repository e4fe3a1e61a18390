package web

import (
	"net/http"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/testnode"
)

// TestValueOnce: with the header Prefer, every response has at most 1.5 bytes for each byte of a value, whatever its content.
func TestValueOnce(t *testing.T) {
	t.Parallel()
	const size = 60_000
	for name, piece := range map[string]string{"text": "a<é", "escaped": `"\`, "control": "\x01", "binary": "\xff"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			addr, cl := startNodeWithClient(t)
			value := strings.Repeat(piece, size/len(piece))
			call(t, http.MethodPut, addr, "/v1/keys/k", value).wantStatus(t, http.StatusOK)
			call(t, http.MethodPost, addr, "/v1/queues/q?job=a", value).wantStatus(t, http.StatusOK)
			call(t, http.MethodPost, addr, "/v1/queues/other", value).wantStatus(t, http.StatusOK)
			if _, err := cl.AcquireLock(t.Context(), "l", client.LockRequest{TTL: client.MaxLeaseTTL, Value: []byte(value)}); err != nil {
				t.Fatal(err)
			}

			for _, line := range []string{
				"GET keys/k", "GET keys?prefix=k", "GET history/k", "GET watch?key=k&initial&until=now", "GET locks/l", "GET locks",
				`POST txn {"then":[{"get":{"key":"k"}}]}`, `POST txn {"then":[{"range":{"prefix":"k"}}]}`,
				"GET queues/q/waiting", "GET queues/q/job?job=a", "POST queues/q/pop", "POST queues/other/batch/pop?count=2",
				"PUT keys/k?prev " + value, "DELETE keys/k?prev",
			} {
				method, rest, _ := strings.Cut(line, " ")
				path, body, _ := strings.Cut(rest, " ")
				resp := call(t, method, addr, "/v1/"+path, body, "Accept", "application/json", "Prefer", "wait=1, value-once")
				if got := len(resp.wantStatus(t, http.StatusOK).body); got < size || got > size*3/2 {
					t.Errorf("%s %s: got %d bytes for a value of %d, want 1 to 1.5 times that", method, path, got, size)
				}
			}
		})
	}
}

func startNodeWithClient(t *testing.T) (addr string, _ *client.Client) {
	t.Helper()
	n := testnode.Open(t, testnode.Config(t))
	cl, err := client.New(client.Config{Endpoints: n.ClientAddrs()})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { cl.Close() })
	return n.HTTPAddr(), cl
}
