package zookeeper

import (
	"errors"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/go-zookeeper/zk"

	"github.com/kvd-io/kvd/test/harness/cluster"
)

const (
	lockPath = "/lock"
	// slowTime is how long a node has a slow disk.
	slowTime  = 3 * time.Second
	syncDelay = 300 * time.Millisecond
)

// TestLockUnderFaults: 16 clients compete for a lock by ZooKeeper's recipe, while nodes are killed and paused, and
// while their disks are slow. The lock never has two holders, and goes to the clients in the order in which they have
// requested it.
//
// Half of the clients know only one node. It is paused while one of them holds the lock, so the others get the lock only when
// the session of this client has expired. The other half move to another node with their sessions.
func TestLockUnderFaults(t *testing.T) {
	skipIfShort(t)
	const clients, holdingsPerFault = 16, 30
	c := cluster.Start(t, cluster.Options{ZooKeeper: true, Faults: &cluster.Faults{}})
	if _, err := connect(t, c.ZooKeeperEndpoints()).Create(lockPath, nil, zk.FlagPersistent, zk.WorldACL(zk.PermAll)); err != nil {
		t.Fatal(err)
	}

	h := &holdings{stop: make(chan struct{})}
	nodes := c.ZooKeeperEndpoints()
	held := make([]chan struct{}, len(nodes)) // by node: see compete
	for i := range held {
		held[i] = make(chan struct{})
	}
	var running sync.WaitGroup
	for i := range clients {
		if i < clients/2 {
			node := i % len(nodes)
			client := connect(t, nodes[node:node+1])
			running.Go(func() { h.compete(client, held[node]) })
			continue
		}
		client := connect(t, nodes)
		running.Go(func() { h.compete(client, nil) })
	}

	for i := range nodes {
		c.Kill(i)
		h.await(t, holdingsPerFault)
		c.StartNode(i)
		c.WaitHealthy(waitTimeout)
		h.await(t, holdingsPerFault)

		<-held[i]
		c.Pause(i)
		held[i] <- struct{}{}
		h.await(t, holdingsPerFault)
		c.Resume(i)
		h.await(t, holdingsPerFault)

		end := c.SlowDisk(i, syncDelay, 1)
		time.Sleep(slowTime)
		h.await(t, holdingsPerFault)
		t.Logf("%d syncs of %s were slow", end(), c.Node(i).Name)
	}

	close(h.stop)
	running.Wait()
	h.check(t)
}

// holding is a time for which a client has held the lock.
type holding struct {
	sequence   int
	start, end time.Time
}

// holdings has the times at which any client has held the lock.
type holdings struct {
	stop chan struct{} // closed when clients have to stop

	mu        sync.Mutex // guards the fields below
	confirmed []holding
	lost      int // times when a client could not confirm that it still held the lock
}

func (h *holdings) count() int {
	h.mu.Lock()
	defer h.mu.Unlock()
	return len(h.confirmed)
}

// await waits until the lock was held n more times.
func (h *holdings) await(t *testing.T, n int) {
	t.Helper()
	deadline := time.Now().Add(waitTimeout)
	for want := h.count() + n; h.count() < want; time.Sleep(10 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("the lock was not held %d times within %v", n, waitTimeout)
		}
	}
}

func (h *holdings) check(t *testing.T) {
	t.Helper()
	slices.SortFunc(h.confirmed, func(a, b holding) int { return a.start.Compare(b.start) })
	longestPause := time.Duration(0)
	for i := 1; i < len(h.confirmed); i++ {
		previous, next := h.confirmed[i-1], h.confirmed[i]
		if next.start.Before(previous.end) {
			t.Errorf("client %d got the lock %v before client %d released it", next.sequence, previous.end.Sub(next.start), previous.sequence)
		}
		if next.sequence < previous.sequence {
			t.Errorf("client %d got the lock after client %d", next.sequence, previous.sequence)
		}
		longestPause = max(longestPause, next.start.Sub(previous.end))
	}
	t.Logf("the lock was held %d times, and lost %d times; the longest pause between two holders was %v", len(h.confirmed), h.lost, longestPause)
}

// compete takes and releases the lock until h.stop is closed. If the test receives from held, the client has the lock, and
// keeps it until the test sends to held.
func (h *holdings) compete(c *zk.Conn, held chan struct{}) {
	defer c.Close()
	const retryInterval, holdTime = 20 * time.Millisecond, 15 * time.Millisecond
	for {
		select {
		case <-h.stop:
			return
		default:
		}

		path, err := c.CreateProtectedEphemeralSequential(lockPath+"/n-", nil, zk.WorldACL(zk.PermAll))
		if err != nil {
			time.Sleep(retryInterval)
			continue
		}
		if isFirst := h.awaitFirst(c, path, retryInterval); isFirst {
			hold := holding{sequence: sequenceOf(path), start: time.Now()}
			select {
			case held <- struct{}{}:
				<-held
			case <-time.After(holdTime):
			}
			hold.end = time.Now()

			exists, _, err := c.Exists(path)
			h.mu.Lock()
			if err == nil && exists { // so the client has held the lock until hold.end
				h.confirmed = append(h.confirmed, hold)
			} else {
				h.lost++
			}
			h.mu.Unlock()
		}

		for errors.Is(c.Delete(path, -1), zk.ErrConnectionClosed) {
			time.Sleep(retryInterval)
		}
	}
}

// awaitFirst waits until a znode is the first one below the lock. It returns false if the znode is gone, because its session
// has ended.
func (h *holdings) awaitFirst(c *zk.Conn, path string, retryInterval time.Duration) bool {
	sequence := sequenceOf(path)
	for {
		children, _, err := c.Children(lockPath)
		if err != nil {
			time.Sleep(retryInterval)
			continue
		}

		previous, exists := "", false
		for _, name := range children {
			switch n := sequenceOf(name); {
			case n == sequence:
				exists = true
			case n < sequence && (previous == "" || n > sequenceOf(previous)):
				previous = name
			}
		}
		if !exists || previous == "" {
			return exists
		}

		// If an event were missing, all clients behind this one would wait, and the test would fail.
		if found, _, deleted, err := c.ExistsW(lockPath + "/" + previous); err == nil && found {
			<-deleted
		}
	}
}

func sequenceOf(name string) int {
	const digits = 10
	n, _ := strconv.Atoi(name[len(name)-digits:])
	return n
}
