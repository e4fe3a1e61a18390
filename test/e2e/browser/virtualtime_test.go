//go:build browser

package browser

import (
	"bytes"
	"io"
	"maps"
	"net"
	"net/http"
	"net/http/httptest"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/server/embed"
	"github.com/kvd-io/kvd/test/integration/sim"
)

func init() { sim.Register(embed.Open) }

// virtualCluster is a node in virtual time, whose HTTP port a browser can reach. Its clock stands still between the steps of a test and
// the browser's requests, so an hour passes in seconds, and a slow browser misses nothing.
type virtualCluster struct {
	ui    string
	steps chan func(*sim.Cluster, *client.Client)
	done  chan struct{} // closed once the cluster has stopped
}

// withVirtualCluster calls test while the cluster runs.
func withVirtualCluster(t *testing.T, test func(v *virtualCluster)) {
	// These channels do not belong to the bubble, whose clock therefore does not advance while it waits for them.
	v := &virtualCluster{steps: make(chan func(*sim.Cluster, *client.Client)), done: make(chan struct{})}
	var bubble sync.WaitGroup
	defer bubble.Wait()
	bubble.Go(func() {
		defer close(v.done)
		t.Run("cluster", func(t *testing.T) { synctest.Test(t, v.run) })
	})
	defer close(v.steps)

	server := httptest.NewServer(v)
	defer server.Close()
	v.ui = server.URL + "/ui/#/"
	test(v)
}

func (v *virtualCluster) run(t *testing.T) {
	c := sim.Start(t, sim.Config{Nodes: 1, Shards: 1, SameDate: true})
	defer c.Close()
	c.WaitReady(time.Minute, c.Names()...)
	cl := c.Connect("app", client.Config{})
	for step := range v.steps {
		step(c, cl)
	}
}

// do runs a function in virtual time, and returns its error. It must not use channels or contexts from outside.
func (v *virtualCluster) do(step func(*sim.Cluster, *client.Client) error) error {
	result := make(chan error, 1)
	select {
	case v.steps <- func(c *sim.Cluster, cl *client.Client) { result <- step(c, cl) }:
		return <-result
	case <-v.done:
		return net.ErrClosed
	}
}

// advance lets time pass.
func (v *virtualCluster) advance(t *testing.T, d time.Duration) {
	t.Helper()
	noError(t, v.do(func(*sim.Cluster, *client.Client) error {
		time.Sleep(d)
		return nil
	}))
}

// ServeHTTP forwards a request to the node.
func (v *virtualCluster) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	body, _ := io.ReadAll(r.Body) // the node rejects a partial one
	var status int
	err := v.do(func(c *sim.Cluster, _ *client.Client) error {
		req, err := http.NewRequest(r.Method, "http://"+net.JoinHostPort("n1", sim.HTTPPort)+r.RequestURI, bytes.NewReader(body))
		if err != nil {
			return err
		}
		req.Host = r.Host
		req.Header = r.Header
		resp, err := c.HTTPClient("browser").Do(req)
		if err != nil {
			return err
		}
		defer resp.Body.Close()

		maps.Copy(w.Header(), resp.Header)
		status = resp.StatusCode
		body, err = io.ReadAll(resp.Body)
		return err
	})
	if err != nil {
		http.Error(w, err.Error(), http.StatusBadGateway)
		return
	}
	w.WriteHeader(status)
	_, _ = w.Write(body) // fails if the page was closed
}
