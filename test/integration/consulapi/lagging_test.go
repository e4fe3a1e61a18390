package consulapi

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/server/embed"
)

// laggingAgent is a second server for Consul's clients on a node. Its copy of the catalog can lag behind, as on a busy
// node.
type laggingAgent struct {
	*agent
	node *pausableNode
}

func (a *agent) startLaggingAgent(t *testing.T) *laggingAgent {
	t.Helper()
	n := &pausableNode{Node: a.Node}
	s, err := a.OpenConsul(n)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(s.Close)
	second := *a
	second.consul = s
	return &laggingAgent{&second, n}
}

// callDuring makes a PUT call from a host while the copy of the catalog lacks what change does. The copy catches up
// once the call waits for that. The machine must not have called this agent before.
func (a *laggingAgent) callDuring(t *testing.T, change func(), host, path, body string) response {
	t.Helper()
	a.callFrom(t, "10.9.9.9", http.MethodPut, "/agent/service/deregister/none", "").wantStatus(t, http.StatusNotFound) // the copy is complete now
	resume := a.node.pauseConns()
	defer resume()
	change()

	respCh := make(chan response, 1)
	go func() { respCh <- a.callFrom(t, host, http.MethodPut, path, body) }()
	select {
	case got := <-respCh:
		return got
	case <-time.After(100 * time.Millisecond):
	}
	resume()
	return <-respCh
}

// pausableNode is a node whose present connections can be paused.
type pausableNode struct {
	*embed.Node
	received atomic.Int64 // how often a connection has received something

	mu    sync.Mutex // guards conns
	conns []*pausableConn
}

type pausableConn struct {
	net.Conn
	node   *pausableNode
	paused sync.Mutex // held while nothing is received
}

func (c *pausableConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	c.node.received.Add(1)
	c.paused.Lock()
	defer c.paused.Unlock()
	return n, err
}

func (n *pausableNode) DialClient(ctx context.Context, addr string, asNode bool) (net.Conn, error) {
	conn, err := n.Node.DialClient(ctx, addr, asNode)
	if err != nil {
		return nil, err
	}
	c := &pausableConn{Conn: conn, node: n}
	n.mu.Lock()
	defer n.mu.Unlock()
	n.conns = append(n.conns, c)
	return c, nil
}

// pauseConns pauses all present connections, but none that are opened later.
func (n *pausableNode) pauseConns() (resume func()) {
	n.mu.Lock()
	defer n.mu.Unlock()
	conns := n.conns
	for _, c := range conns {
		c.paused.Lock()
	}
	return sync.OnceFunc(func() {
		for _, c := range conns {
			c.paused.Unlock()
		}
	})
}

// TestRegisterAfterDeregistration: a program that was deregistered at one node and starts again at another one is
// registered, even if the second node has not heard of the deregistration.
func TestRegisterAfterDeregistration(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	const host, web = "10.0.0.7", `{"Name":"web","Check":{"TTL":"1m"}}`
	a.register(t, host, web)
	a.startLaggingAgent(t).callDuring(t, func() {
		a.callFrom(t, host, http.MethodPut, "/agent/service/deregister/web", "").wantStatus(t, http.StatusOK)
	}, host, "/agent/service/register", web).wantStatus(t, http.StatusOK)
	a.get(t, "/health/service/web").wantStatus(t, http.StatusOK, `"service:web"`)
}

// TestDeregisterRenamed: a service is deregistered, even if it has got another name at another node.
func TestDeregisterRenamed(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	const host = "10.0.0.7"
	a.register(t, host, `{"ID":"web","Name":"old"}`)
	a.startLaggingAgent(t).callDuring(t, func() {
		a.register(t, host, `{"ID":"web","Name":"new"}`)
	}, host, "/agent/service/deregister/web", "").wantStatus(t, http.StatusOK)
	if got := a.get(t, "/health/service/new"); got.body != "[]\n" {
		t.Errorf("the service still exists: %s", got.body)
	}
}

// TestStatusAfterChange: a program reports the status of its check to a node that lacks a change which was made at another
// one. The status counts, and the change stays.
func TestStatusAfterChange(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	for _, c := range []struct{ name, host, before, change, report, want string }{
		{
			"registration with other notes", "10.0.0.1", `register {"Name":"web","Check":{"TTL":"1m","Status":"passing","Notes":"old"}}`,
			`register {"Name":"web","Check":{"TTL":"1m","Notes":"new"}}`, "warn", `"Status":"warning","Notes":"new"`,
		},
		{
			"restart", "10.0.0.2", `register {"Name":"web","Check":{"TTL":"1m","Status":"passing"}}`,
			`deregister {"Name":"web","Check":{"TTL":"1m"}}`, "pass", `"Status":"passing"`,
		},
		{"recovery", "10.0.0.3", `fail {"Name":"web","Check":{"TTL":"1m"}}`, `pass`, "fail", `"Status":"critical"`},
	} {
		do := func(step string) {
			verb, body, _ := strings.Cut(step, " ")
			if verb == "deregister" {
				a.callFrom(t, c.host, http.MethodPut, "/agent/service/deregister/web", "").wantStatus(t, http.StatusOK)
			}
			if body != "" {
				a.register(t, c.host, body)
			}
			if verb == "pass" || verb == "fail" {
				a.callFrom(t, c.host, http.MethodPut, "/agent/check/"+verb+"/service:web?note=why", "").wantStatus(t, http.StatusOK)
			}
		}

		t.Run(c.name, func(t *testing.T) {
			do(c.before)
			a.startLaggingAgent(t).callDuring(t, func() { do(c.change) }, c.host, "/agent/check/"+c.report+"/service:web?note=why", "").wantStatus(t, http.StatusOK)
			if got := a.callFrom(t, c.host, http.MethodGet, "/agent/checks", ""); !strings.Contains(got.body, c.want) {
				t.Errorf("the check is %s, want %s", got.body, c.want)
			}
		})
	}
}

// TestRegisterDuringStatusChanges: a program that changes its registration leaves the status of its check alone, even if
// the status changes at the same time.
func TestRegisterDuringStatusChanges(t *testing.T) {
	a := startAgent(t)
	a.put(t, "/agent/service/register", `{"Name":"web","Check":{"TTL":"1m"}}`)

	var registering sync.WaitGroup
	defer registering.Wait()
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	registering.Go(func() {
		for i := 0; ctx.Err() == nil; i++ {
			got, err := a.tryCall(ctx, http.MethodPut, "/agent/service/register", fmt.Sprintf(`{"Name":"web","Check":{"TTL":"1m","Notes":"%d"}}`, i))
			if ctx.Err() == nil && (err != nil || got.StatusCode != http.StatusOK) {
				t.Errorf("%s %v", got.body, err)
				return
			}
		}
	})

	for i := range 100 {
		call, status := "warn", `"Status":"warning"`
		if i%2 == 0 {
			call, status = "pass", `"Status":"passing"`
		}
		a.put(t, "/agent/check/"+call+"/service:web", "")
		if got := a.get(t, "/agent/checks"); !strings.Contains(got.body, status) {
			t.Fatalf("after %d changes, the check is %s, want %s", i+1, got.body, status)
		}
	}
}
