package drain_test

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/internal/drain"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// TestEarlyResponseReachesClient: a client that sends the whole request before it reads still gets the response.
func TestEarlyResponseReachesClient(t *testing.T) {
	const maxBytes = 1 << 20
	s := httptest.NewServer(drain.Handler(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/early" {
			http.Error(w, "no", http.StatusForbidden)
			return
		}
		data, err := io.ReadAll(io.LimitReader(r.Body, maxBytes+1))
		if err != nil || len(data) > maxBytes {
			http.Error(w, "too large", http.StatusRequestEntityTooLarge)
			return
		}
		fmt.Fprint(w, len(data))
	})))
	defer s.Close()

	for _, c := range []struct {
		path  string
		bytes int
		want  string
	}{
		{"/", 10, "10"}, {"/early", 10, "no\n"}, {"/early", 32 << 20, "no\n"},
		{"/", 32 << 20, "too large\n"}, {"/", maxBytes + 10, "too large\n"}, {"/", maxBytes, fmt.Sprint(maxBytes)},
	} {
		for _, chunked := range []bool{false, true} {
			conn, err := new(net.Dialer).DialContext(t.Context(), "tcp", s.Listener.Addr().String())
			if err != nil {
				t.Fatal(err)
			}
			_ = conn.SetDeadline(time.Now().Add(poll.Timeout()))

			head := fmt.Sprintf("Content-Length: %d\r\n\r\n", c.bytes)
			body := strings.NewReader(strings.Repeat("x", c.bytes))
			end := ""
			if chunked {
				head, end = fmt.Sprintf("Transfer-Encoding: chunked\r\n\r\n%x\r\n", c.bytes), "\r\n0\r\n\r\n"
			}
			if _, err := io.Copy(conn, io.MultiReader(strings.NewReader("PUT "+c.path+" HTTP/1.1\r\nHost: localhost\r\n"+head),
				body, strings.NewReader(end))); err != nil {
				t.Fatalf("%s with %d bytes: the connection has ended while they were sent: %v", c.path, c.bytes, err)
			}

			resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
			if err != nil {
				t.Fatalf("%s with %d bytes: %v", c.path, c.bytes, err)
			}
			got, err := io.ReadAll(resp.Body)
			resp.Body.Close()
			if err != nil || string(got) != c.want {
				t.Errorf("%s with %d bytes: %q, %v", c.path, c.bytes, got, err)
			}
			conn.Close()
		}
	}
}
