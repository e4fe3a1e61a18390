package sim

import (
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/server"
)

// TestPortWithoutKeysNamesNone: an HTTP port that does not serve keys shows no name of a key, queue or lock on any page.
func TestPortWithoutKeysNamesNone(t *testing.T) {
	const private = "payroll"
	cfg := Config{Shards: 2, SlowCall: time.Microsecond, ConfigureNode: func(cfg *server.Config) { cfg.HTTPKeys = false }}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		s := openSession(t, cl)
		defer s.Close(t.Context())
		fillAllStates(t, s, private, 1)
		noError(t, s.Queue(private).Pause(t.Context())) // which makes it late
		for range 100 {
			put(t, cl, private+"/alice/1", "x")
			_, err := cl.RangePage(t.Context(), client.Prefix(private+"/alice/"))
			noError(t, err)
			time.Sleep(300 * time.Millisecond)
		}

		pages := []string{
			"readyz", "version", "metrics", "debug/settings", "debug/log", "debug/pprof/goroutine?debug=1",
			"v1/cluster", "v1/plan", "v1/samples", "v1/findings", "v1/archives", "v1/whoami",
		}
		for _, node := range c.Names() {
			for _, page := range pages {
				for line := range strings.Lines(requestPort(t, c, http.MethodGet, node+":"+HTTPPort+"/"+page, "")) {
					if strings.Contains(line, private) {
						t.Errorf("/%s of %s names a key: %s", page, node, line)
					}
				}
			}
			keyedRequest{line: "GET top"}.want(t, c, node, http.StatusForbidden)
		}
		wantMessageSeries(t, scrapeQueues(t, c, "" /* token */), "(others)", "dead", 1)
	})
}
