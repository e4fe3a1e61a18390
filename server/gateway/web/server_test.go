package web

import (
	"context"
	"net"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/gateway"
)

// unreachableNode is a node whose client ports do not respond.
type unreachableNode struct {
	gateway.Node
	dials atomic.Int64 // the number of dials in progress
}

func (*unreachableNode) IsMember() bool                   { return true }
func (*unreachableNode) Rights() kvdpb.AccessState_Rights { return kvdpb.AccessState_RIGHTS_ON }
func (*unreachableNode) Vouches() bool                    { return true }

func (n *unreachableNode) DialClient(ctx context.Context, _ string, _ bool) (net.Conn, error) {
	n.dials.Add(1)
	defer n.dials.Add(-1)
	<-ctx.Done()
	return nil, ctx.Err()
}

// TestInventedTokens: a call that fails before a node has checked its token does not leave a client in the pool.
func TestInventedTokens(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		node := new(unreachableNode)
		s, err := Open(Config{Node: node, Client: client.Config{Endpoints: []string{"127.0.0.1:1"}}})
		if err != nil {
			t.Fatal(err)
		}
		defer s.Close()

		req := httptest.NewRequest(http.MethodGet, "/v1/leases/none", nil)
		req.Header.Set("Authorization", "Bearer invented")
		w := httptest.NewRecorder()
		s.ServeHTTP(w, req)
		if w.Code != http.StatusBadRequest {
			t.Errorf("status %d: %s", w.Code, w.Body)
		}

		synctest.Wait()
		if node.dials.Load() != 0 {
			t.Error("a client is kept, and connects to the cluster")
		}
	})
}

// TestCallsAreSharedBetweenHosts: a host that sends very many requests is rejected before the limit is reached, so that
// other hosts are still served.
func TestCallsAreSharedBetweenHosts(t *testing.T) {
	s, err := Open(Config{Client: client.Config{Endpoints: []string{"127.0.0.1:1"}}})
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	const greedy = "192.0.2.1"
	for s.callSlots.Take(greedy, 1) {
		defer s.callSlots.Return(greedy, 1)
	}
	for host, want := range map[string]int{greedy: http.StatusServiceUnavailable, "192.0.2.2": http.StatusBadRequest} {
		timeout := "1m"
		if host == greedy {
			timeout = "10ms" // its wait for a slot can only time out
		}
		req := httptest.NewRequest(http.MethodGet, "/v1/leases/none?timeout="+timeout, nil)
		req.RemoteAddr = host + ":1234"
		w := httptest.NewRecorder()
		s.ServeHTTP(w, req)
		if w.Code != want {
			t.Errorf("%s gets %d, want %d: %s", host, w.Code, want, w.Body)
		}
	}
}
