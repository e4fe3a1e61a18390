package client_test

import (
	"context"
	"fmt"
	"net"
	"regexp"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// TestLostMessage: the first message to a node is lost. The client finds out by querying the node, and resends the
// message long before its deadline.
func TestLostMessage(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		puts := 0
		defer f.startNode("n1", &fakeNode{clusterMap: newClusterMap("c", 1, 1, "n1"), onBatch: func(req *kvdpb.BatchRequest) *kvdpb.BatchResponse {
			if req.Check {
				return &kvdpb.BatchResponse{Lost: req.Awaited}
			}
			puts++
			if puts == 1 {
				return nil
			}
			return &kvdpb.BatchResponse{Writes: []*kvdpb.WriteResult{{Revision: 1}}}
		}})()
		cl, done := f.connect(client.Config{}, "n1")
		defer done()

		began := time.Now()
		_, err := cl.Put(timeoutContext(t, 20*time.Second), "k", nil)
		if elapsed := time.Since(began); err != nil || elapsed > 2*time.Second || puts != 2 {
			t.Errorf("a put took %v and %d messages: %v", elapsed, puts, err)
		}
	})
}

// TestSlowMessage: a node is slow for one put, and responds to others immediately. The client sends the slow put only
// once, and other puts do not wait for it.
func TestSlowMessage(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		const slow = 7 * time.Second
		began := time.Now()
		puts := 0
		slowID := uint64(0)
		written := []*kvdpb.WriteResult{{Revision: 1}}
		defer f.startNode("n1", &fakeNode{clusterMap: newClusterMap("c", 1, 1, "n1"), onBatch: func(req *kvdpb.BatchRequest) *kvdpb.BatchResponse {
			switch {
			case !req.Check:
				puts++
				if puts > 1 {
					return &kvdpb.BatchResponse{Writes: written}
				}
				slowID = req.Id
			case slices.Contains(req.Awaited, slowID) && time.Since(began) > slow:
				return &kvdpb.BatchResponse{Id: slowID, Writes: written}
			}
			return nil
		}})()
		cl, end := f.connect(client.Config{}, "n1")
		defer end()

		first := make(chan error)
		go func() {
			_, err := cl.Put(timeoutContext(t, 20*time.Second), "slow", nil)
			first <- err
		}()
		time.Sleep(time.Second)

		for range 10 {
			start := time.Now()
			if _, err := cl.Put(timeoutContext(t, 20*time.Second), "quick", nil); err != nil || time.Since(start) > 100*time.Millisecond {
				t.Errorf("a put alongside a slow one took %v: %v", time.Since(start), err)
			}
		}
		if err := <-first; err != nil || puts != 11 || time.Since(began) < slow {
			t.Errorf("the slow put took %v, and the node got %d puts: %v", time.Since(began), puts, err)
		}
	})
}

// TestWindowOfSlowMessages: a put does not wait even for slow messages that are enough to fill the client's window.
func TestWindowOfSlowMessages(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		const slowPuts = 8 // twice the window
		puts := 0
		defer f.startNode("n1", &fakeNode{clusterMap: newClusterMap("c", 1, 1, "n1"), onBatch: func(req *kvdpb.BatchRequest) *kvdpb.BatchResponse {
			if req.Check {
				return nil
			}
			puts++
			if puts <= slowPuts {
				return nil
			}
			return &kvdpb.BatchResponse{Writes: []*kvdpb.WriteResult{{Revision: 1}}}
		}})()
		cl, end := f.connect(client.Config{}, "n1")
		defer end()

		var slow sync.WaitGroup
		defer slow.Wait()
		for range slowPuts {
			slow.Go(func() { _, _ = cl.Put(timeoutContext(t, 5*time.Second), "slow", make([]byte, 256<<10)) })
		}
		time.Sleep(2 * time.Second)

		start := time.Now()
		if _, err := cl.Put(timeoutContext(t, 20*time.Second), "quick", nil); err != nil || time.Since(start) > 100*time.Millisecond {
			t.Errorf("a put alongside slow ones took %v: %v", time.Since(start), err)
		}
	})
}

// TestErrorNamesSlowNode: a put makes two attempts at a slow node before its deadline. The error has the total time of
// both.
func TestErrorNamesSlowNode(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		puts := 0
		defer f.startNode("n1", &fakeNode{clusterMap: newClusterMap("c", 1, 1, "n1"), onBatch: func(req *kvdpb.BatchRequest) *kvdpb.BatchResponse {
			switch {
			case !req.Check:
				puts++
			case puts == 1: // the first attempt fails after half a second
				reason := kvdpb.Reason_REASON_UNAVAILABLE
				return &kvdpb.BatchResponse{Id: req.Awaited[0], Error: &kvdpb.Error{Reason: reason, Course: reason.Course()}}
			}
			return nil
		}})()
		cl, done := f.connect(client.Config{}, "n1")
		defer done()

		_, err := cl.Put(timeoutContext(t, 3*time.Second), "k", nil)
		if want := regexp.MustCompile(`; waited 2\.9\d*s for node n1, the leader of shard 1; `); err == nil || !want.MatchString(err.Error()) {
			t.Errorf("the error is %v, want it to match %v", err, want)
		}
	})
}

// TestDeadConnection: connections stop to carry data without being closed, as behind a firewall that has forgotten
// them. The client opens new ones.
func TestDeadConnection(t *testing.T) {
	runInCluster(t, sim.Config{}, func(t *testing.T, c *sim.Cluster) {
		var opened, dead atomic.Int64
		dial := c.Net.Host(clientHost).Dial
		cl, done := connect(t, c, client.Config{Dial: func(ctx context.Context, addr string) (net.Conn, error) {
			conn, err := dial(ctx, addr)
			return &mortalConn{Conn: conn, number: opened.Add(1), dead: &dead}, err
		}})
		defer done()
		for i := range 3 {
			began := time.Now()
			if _, err := cl.Put(timeoutContext(t, 20*time.Second), "k", nil); err != nil || time.Since(began) > 3*time.Second {
				t.Errorf("put %d took %v: %v", i, time.Since(began), err)
			}
			dead.Store(opened.Load())
		}
	})
}

// TestFullSendBuffer: the connection to a leader stops to carry data while the client still has some to send. gRPC would
// try for 5 s to send the rest before it closes the connection, and calls must not wait for that.
func TestFullSendBuffer(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 1}, func(t *testing.T, c *sim.Cluster) {
		var opened atomic.Int64
		var dead sync.Map // *atomic.Int64 of each mortalConn, by address
		dial := c.Net.Host(clientHost).Dial
		cl, done := connect(t, c, client.Config{Dial: func(ctx context.Context, addr string) (net.Conn, error) {
			conn, err := dial(ctx, addr)
			deadAtAddr, _ := dead.LoadOrStore(addr, new(atomic.Int64))
			return &mortalConn{Conn: conn, number: opened.Add(1), dead: deadAtAddr.(*atomic.Int64), bufferFull: make(chan struct{})}, err
		}})
		defer done()

		if _, err := cl.Put(timeoutContext(t, 20*time.Second), "k", nil); err != nil {
			t.Fatal(err)
		}
		m, err := cl.Admin().ClusterMap(timeoutContext(t, 20*time.Second))
		if err != nil {
			t.Fatal(err)
		}

		deadAtLeader, _ := dead.Load(clientAddr(m.Leaders[1]))
		deadAtLeader.(*atomic.Int64).Store(opened.Load())
		began := time.Now()
		if _, err := cl.Put(timeoutContext(t, 20*time.Second), "k", nil); err != nil || time.Since(began) > 3*time.Second {
			t.Errorf("a put took %v: %v", time.Since(began), err)
		}
	})
}

// mortalConn is a connection that stops to carry data when dead reaches the connection's number.
type mortalConn struct {
	net.Conn
	number int64
	dead   *atomic.Int64

	bufferFull chan struct{} // blocks writes on the dead connection, and is closed with it; nil: the writes are lost
	closeOnce  sync.Once
}

func (c *mortalConn) isDead() bool { return c.number <= c.dead.Load() }

func (c *mortalConn) Read(b []byte) (n int, err error) {
	for n, err = c.Conn.Read(b); err == nil && c.isDead(); n, err = c.Conn.Read(b) {
	}
	return n, err
}

func (c *mortalConn) Write(b []byte) (int, error) {
	switch {
	case !c.isDead():
		return c.Conn.Write(b)
	case c.bufferFull != nil:
		<-c.bufferFull
		return 0, net.ErrClosed
	}
	return len(b), nil
}

func (c *mortalConn) Close() error {
	if c.bufferFull != nil {
		c.closeOnce.Do(func() { close(c.bufferFull) })
	}
	return c.Conn.Close()
}

// TestSlowMap: nodes need longer for the map than the client waits at its first attempt. The client increases its
// timeout, instead of retrying forever without success.
func TestSlowMap(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		var keys []string
		n := &fakeNode{clusterMap: newClusterMap("c", 1, 2, "n1"), onBatch: acknowledgeWrites(1<<40, &keys), mapDelay: 1500 * time.Millisecond}
		defer f.startNode("n1", n)()
		cl, done := f.connect(client.Config{}, "n1")
		defer done()
		if _, err := cl.Put(timeoutContext(t, 20*time.Second), "k", nil); err != nil {
			t.Error(err)
		}
		n.mu.Lock()
		defer n.mu.Unlock()
		if asked := len(n.metadataByMethod[kvdpb.Cluster_GetMap_FullMethodName]); asked >= 10 {
			t.Errorf("the map was requested %d times", asked)
		}
	})
}

// TestHungLeaderInLargeCluster: the leader of a shard hangs, so that another node leads it now. Only three of fifty nodes
// have a replica and can report this. The client queries them, and soon sends its put to the new leader.
func TestHungLeaderInLargeCluster(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		names := make([]string, 50)
		for i := range names {
			names[i] = fmt.Sprint("n", i+1)
		}

		var written []string
		for i, name := range names {
			m := newClusterMap("c", 1, 1, names...)
			m.Map.Shards[0].Replicas = names[:3]
			n := &fakeNode{clusterMap: m, onBatch: acknowledgeWrites(5, &written)}
			switch i {
			case 0:
				n.onBatch = func(*kvdpb.BatchRequest) *kvdpb.BatchResponse { return nil }
				m.Leaders = []*kvdpb.ShardLeader{{Shard: 1, Node: "n1", Term: 1}}
			case 1, 2:
				m.Leaders = []*kvdpb.ShardLeader{{Shard: 1, Node: "n2", Term: 2}}
			}
			defer f.startNode(name, n)()
		}

		for range 5 {
			cl, done := f.connect(client.Config{}, "n1")
			began := time.Now()
			if _, err := cl.Put(timeoutContext(t, time.Minute), "k", nil); err != nil || time.Since(began) > time.Second {
				t.Errorf("a put took %v: %v", time.Since(began), err)
			}
			done()
		}
	})
}
