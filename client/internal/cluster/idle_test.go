package cluster

import (
	"context"
	"testing"
	"time"

	healthpb "google.golang.org/grpc/health/grpc_health_v1"
)

// connectedNodes returns the number of nodes to which the client has a link.
func connectedNodes(c *Cluster) (count int) {
	for _, n := range c.AllNodes() {
		n.mu.Lock()
		if n.currentLink != nil {
			count++
		}
		n.mu.Unlock()
	}
	return count
}

// TestOpenStreamKeepsConnection: a connection stays open while it has a stream, even an idle one. It closes after the
// stream was canceled, even if the caller never reads the end of the stream.
func TestOpenStreamKeepsConnection(t *testing.T) {
	withMapNodes(t, func(m *mapNodes, c *Cluster) {
		ctx, cancel := context.WithCancel(m.Context())
		defer cancel()

		nodes := c.table.Load().Nodes
		ended := make(chan error, len(nodes))
		for _, n := range nodes {
			conn, err := n.Conn(ctx)
			if err != nil {
				m.Fatal(err)
			}
			if _, err := healthpb.NewHealthClient(conn).Watch(ctx, &healthpb.HealthCheckRequest{}); err != nil {
				m.Fatal(err)
			}
			stream, err := healthpb.NewHealthClient(conn).Watch(ctx, &healthpb.HealthCheckRequest{})
			go func() {
				for err == nil {
					_, err = stream.Recv()
				}
				ended <- err
			}()
		}

		select {
		case err := <-ended:
			m.Fatalf("the stream ended: %v", err)
		case <-time.After(2 * idleTimeout):
		}

		cancel()
		time.Sleep(idleTimeout + 2*IdleCheckInterval)
		if got := connectedNodes(c); got != 1 {
			m.Errorf("after the streams were canceled: got connections to %d nodes, want 1", got)
		}
	})
}

// TestHomeNodeChanges: an idle client moves to another node within homeNodeLifetime, so that new nodes get their share.
func TestHomeNodeChanges(t *testing.T) {
	withMapNodes(t, func(m *mapNodes, c *Cluster) {
		homes := make(map[*Node]bool)
		for range (homeNodeLifetime + 2*pollInterval) / time.Second {
			time.Sleep(time.Second)
			if n := c.homeNode.Load(); n != nil {
				homes[n] = true
			}
			if got := connectedNodes(c); got > 2 {
				m.Fatalf("got connections to %d nodes, want at most the old and the new home node", got)
			}
		}
		if len(homes) < 2 {
			m.Errorf("got %d home nodes, want at least 2", len(homes))
		}
	})
}
