package client_test

import (
	"errors"
	"io"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
)

// TestUnresponsiveEndpoint: an endpoint that accepts connections and never responds does not delay GetMap, because the
// client also queries the others.
func TestUnresponsiveEndpoint(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		l, err := f.net.Host("silent").Listen("tcp", clientAddr("silent"))
		if err != nil {
			t.Fatal(err)
		}
		defer l.Close()
		defer f.startNode("n1", &fakeNode{clusterMap: newClusterMap("c", 1, 2, "n1")})()
		cl, done := f.connect(client.Config{}, "silent", "n1")
		defer done()
		began := time.Now()
		if _, err := cl.Admin().ClusterMap(timeoutContext(t, time.Minute)); err != nil {
			t.Fatal(err)
		}
		if elapsed := time.Since(began); elapsed > 100*time.Millisecond {
			t.Errorf("the map came after %v", elapsed)
		}
	})
}

// TestNoNodeAtEndpoint: if another kind of server responds at the endpoint, calls fail immediately with an error that says
// so.
func TestNoNodeAtEndpoint(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		l, err := f.net.Host("web").Listen("tcp", clientAddr("web"))
		if err != nil {
			t.Fatal(err)
		}
		defer l.Close()
		go func() {
			for conn, err := l.Accept(); err == nil; conn, err = l.Accept() {
				_, _ = conn.Read(make([]byte, 100))
				_, _ = io.WriteString(conn, "HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n400 Bad Request")
				_ = conn.Close()
			}
		}()
		cl, done := f.connect(client.Config{}, "web")
		defer done()

		began := time.Now()
		_, putErr := cl.Put(timeoutContext(t, time.Minute), "k", nil)
		_, mapErr := cl.Admin().ClusterMap(timeoutContext(t, time.Minute))
		for _, err := range []error{putErr, mapErr} {
			if !errors.Is(err, client.ErrUnavailable) || !strings.Contains(err.Error(), "not a kvd node") || !strings.Contains(err.Error(), clientAddr("web")) {
				t.Errorf("after %v: %v", time.Since(began), err)
			}
		}
		if elapsed := time.Since(began); elapsed > time.Second {
			t.Errorf("the errors came after %v", elapsed)
		}
	})
}

// TestConnectTimeout: while no node can be reached, calls end after ConnectTimeout, even if their deadlines are later.
// Once a node can be reached, calls succeed again.
func TestConnectTimeout(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		cl, done := f.connect(client.Config{ConnectTimeout: 3 * time.Second}, "n1", "n2")
		defer done()
		expectTimeouts := func(phase string) {
			t.Helper()
			for name, do := range map[string]func() error{
				"put":   func() error { _, err := cl.Put(timeoutContext(t, time.Hour), "k", nil); return err },
				"range": func() error { return firstError(cl.Range(timeoutContext(t, time.Hour), client.AtRevision(0))) },
				"map":   func() error { _, err := cl.Admin().ClusterMap(timeoutContext(t, time.Hour)); return err },
			} {
				began := time.Now()
				err := do()
				var node *client.UnreachableError
				if !errors.Is(err, client.ErrUnavailable) || !errors.As(err, &node) {
					t.Errorf("%s, %s: %v", phase, name, err)
				}
				if elapsed := time.Since(began); elapsed < 3*time.Second || elapsed > 5*time.Second {
					t.Errorf("%s, %s ended after %v", phase, name, elapsed)
				}
			}
		}

		expectTimeouts("before the node started")
		var written []string
		stop := f.startNode("n1", &fakeNode{clusterMap: newClusterMap("c", 1, 2, "n1"), onBatch: acknowledgeWrites(5, &written)})
		if _, err := cl.Put(timeoutContext(t, time.Minute), "k", nil); err != nil {
			t.Fatal(err)
		}

		stop()
		expectTimeouts("after the node stopped")
	})
}

// TestAdvertisedAddressUnreachable: the client reaches an endpoint, but not the address that its node advertises. The error
// names this address, and the cluster's health does not report a shard without a leader.
func TestAdvertisedAddressUnreachable(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		layout := newClusterMap("c", 1, 2, "inside")
		layout.Leaders = append(layout.Leaders, shardLeader(1, "inside"), shardLeader(2, "inside"))
		defer f.startNode("n1", &fakeNode{clusterMap: layout})()
		cl, done := f.connect(client.Config{}, "n1")
		defer done()

		_, err := cl.Put(timeoutContext(t, 3*time.Second), "k", nil)
		var node *client.UnreachableError
		if !errors.As(err, &node) || node.Node != "inside" || node.Addr != clientAddr("inside") {
			t.Errorf("put: %v", err)
		}
		h, err := cl.Admin().Health(timeoutContext(t, 10*time.Second))
		problems := strings.Join(h.Problems, "\n")
		if err != nil || h.Serving || strings.Contains(problems, "no leader") || !strings.Contains(problems, "its leader inside") {
			t.Errorf("health: %+v, %v", h, err)
		}
	})
}

// TestIdleClientFindsNewNodes: all nodes that a client was started with are replaced while it makes no calls. It still finds
// the new ones, because it updates its map in the background.
func TestIdleClientFindsNewNodes(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		var written []string
		first := &fakeNode{clusterMap: newClusterMap("c", 1, 2, "n1"), onBatch: acknowledgeWrites(1<<40, &written)}
		end := f.startNode("n1", first)
		cl, done := f.connect(client.Config{}, "n1")
		defer done()
		if _, err := cl.Put(timeoutContext(t, time.Minute), "first", nil); err != nil {
			t.Fatal(err)
		}
		moved := newClusterMap("c", 2, 2, "n2")
		defer f.startNode("n2", &fakeNode{clusterMap: moved, onBatch: acknowledgeWrites(1<<40, &written)})()
		first.withLock(func() { first.clusterMap = moved })
		time.Sleep(time.Minute)
		end()
		if _, err := cl.Put(timeoutContext(t, time.Minute), "second", nil); err != nil || len(written) != 2 {
			t.Errorf("the nodes received the keys %q: %v", written, err)
		}
	})
}
