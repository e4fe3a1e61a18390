package httpmem

import (
	"bufio"
	"io"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/test/bufconn"

	"github.com/kvd-io/kvd/internal/memory"
)

// A header is charged while it arrives, and until its response. One that is too long or does not fit is rejected.
func TestHeaders(t *testing.T) {
	for name, test := range map[string]struct {
		fields     string
		wantCharge bool
		wantStatus string
	}{
		"ordinary":     {"A: b\r\n", false, "HTTP/1.1 200"},
		"many fields":  {strings.Repeat("A: b\r\n", 1000), true, "HTTP/1.1 200"},
		"does not fit": {strings.Repeat("A: b\r\n", 10_000), false, ""},
		"too long":     {"A: " + strings.Repeat("b", 2*maxHeaderBytes) + "\r\n", true, "HTTP/1.1 431"},
	} {
		synctest.Test(t, func(t *testing.T) {
			budget, port := memory.NewBudget(1<<20), bufconn.Listen(1<<20)
			server := &http.Server{Handler: http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { io.Copy(io.Discard, r.Body) })}
			go Serve(server, port, budget)
			defer server.Close()
			client, _ := port.Dial()
			defer client.Close()

			io.WriteString(client, "PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: 100000\r\n"+test.fields)
			synctest.Wait()
			if got := budget.Used() > 0; got != test.wantCharge {
				t.Errorf("%s: the incomplete header is charged: got %t, want %t", name, got, test.wantCharge)
			}

			io.WriteString(client, "\r\n")
			synctest.Wait()
			io.WriteString(client, strings.Repeat("\n", 100_000))
			if got, _ := bufio.NewReader(client).Peek(len("HTTP/1.1 200")); string(got) != test.wantStatus {
				t.Errorf("%s: got %q, want %q", name, got, test.wantStatus)
			}

			time.Sleep(time.Second)
			if got := budget.Used(); got != 0 {
				t.Errorf("%s: got %d bytes charged afterwards, want 0", name, got)
			}
		})
	}
}
