package backup

import (
	"bufio"
	"encoding/json"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/archive/line"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/embed"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// TestPrefixKeepsNewConsulLock: a lock that is acquired after a restore has read the key stays exclusive, and its key is
// still deleted with the session.
func TestPrefixKeepsNewConsulLock(t *testing.T) {
	tests := []struct {
		name    string
		flags   prefixFlags
		old     []string // suffixes of the backup's keys
		summary string
	}{
		{"value", prefixFlags{}, []string{""}, "added 0 keys, changed 0 and deleted 0; 0 unchanged; kept 1 modified"},
		{"holder", prefixFlags{withLeased: true}, []string{"", kvdpb.ConsulHolderSuffix}, "added 0 keys, changed 0"},
		{"delete", prefixFlags{withDeletes: true}, nil, "deleted 0; 0 unchanged; kept 1 modified"},
	}

	synctest.Test(t, func(t *testing.T) {
		cluster := sim.Start(t, sim.Config{Nodes: 1, Shards: 1, Consul: true})
		defer cluster.Close()
		cluster.WaitReady(time.Minute, cluster.Names()...)
		c, gateway := cluster.Connect("app", client.Config{}), cluster.Embedded("n1").(*embed.Node).Consul()
		time.Sleep(15 * time.Second)

		request := func(method, path, body string) string {
			r := httptest.NewRequestWithContext(t.Context(), method, "/v1/"+path, strings.NewReader(body))
			r.RemoteAddr = "127.0.0.1:50000"
			w := httptest.NewRecorder()
			gateway.ServeHTTP(w, r)
			return strings.TrimSpace(w.Body.String())
		}
		newSession := func() string {
			var session struct{ ID string }
			body := request(http.MethodPut, "session/create", `{"Behavior":"delete","LockDelay":"0s"}`)
			if err := json.Unmarshal([]byte(body), &session); err != nil {
				t.Fatalf("got %q, want a session", body)
			}
			return session.ID
		}

		for _, test := range tests {
			path, holder := "kv/"+test.name, newSession()
			request(http.MethodPut, path, "unlocked")
			test.flags.prefix = "{consul/dc1}k" + test.name
			test.flags.overwrite = true

			// The restore reads the cluster before the backup.
			backup := func(yield func(*line.KeyVersion, error) bool) {
				if got := request(http.MethodPut, path+"?acquire="+holder, "locked"); got != "true" {
					t.Fatalf("%s: first acquire: got %q, want true", test.name, got)
				}
				for _, suffix := range test.old {
					if !yield(&line.KeyVersion{Key: test.flags.prefix + suffix, Value: []byte("old")}, nil) {
						return
					}
				}
			}
			var out strings.Builder
			app := &cli.App{Stdout: bufio.NewWriter(&out), Stderr: io.Discard}
			if err := restorePrefix(t.Context(), app, c, &test.flags, 1, "", backup); err != nil {
				t.Fatal(err)
			}
			_ = app.Stdout.Flush() // a strings.Builder never fails
			if !strings.Contains(out.String(), test.summary) {
				t.Errorf("%s: got summary %q, want %q", test.name, &out, test.summary)
			}

			if got := request(http.MethodPut, path+"?acquire="+newSession(), ""); got != "false" {
				t.Errorf("%s: second acquire: got %q, want false", test.name, got)
			}
			request(http.MethodPut, "session/destroy/"+holder, "")
			time.Sleep(time.Second)
			if got := request(http.MethodGet, path, ""); got != "" {
				t.Errorf("%s: got %s after the session was destroyed, want no key", test.name, got)
			}
		}
	})
}
