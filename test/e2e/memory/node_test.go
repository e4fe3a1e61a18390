//go:build memory && linux

package memory

import (
	"context"
	"fmt"
	"io"
	"net"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/test/harness/cluster"
)

const shards = 4

// node is a kvd process with all five ports.
type node struct {
	*cluster.Node
	t        *testing.T
	cluster  *cluster.Cluster
	limitMiB int64
	peakMiB  atomic.Int64
}

func startNode(t *testing.T, limitMiB int64) *node {
	c := cluster.Start(t, cluster.Options{
		Nodes:     1,
		Shards:    shards,
		Etcd:      true,
		Consul:    true,
		ZooKeeper: true,
		Env:       []string{fmt.Sprintf("KVD_MAX_MEMORY=%dMiB", limitMiB), "GOMEMLIMIT=", "GOGC="},
	})
	return &node{Node: c.Node(0), t: t, cluster: c, limitMiB: limitMiB}
}

func (n *node) restart() {
	n.cluster.Stop(0)
	n.cluster.StartNode(0)
	n.cluster.WaitHealthy(time.Minute)
}

// residentMiB returns the anonymous RSS, or 0 during a restart. Pages of the data files do not count, because the kernel
// evicts them before it kills a container.
func (n *node) residentMiB() int64 {
	status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", n.PID()))
	_, rest, _ := strings.Cut(string(status), "RssAnon:")
	var kiB int64
	fmt.Sscan(rest, &kiB)
	return kiB >> 10
}

// sampleMemory updates peakMiB until stop is called. To protect the host, it calls abort if the node is far above its limit.
func (n *node) sampleMemory(abort func()) (stop func()) {
	if n.residentMiB() == 0 {
		n.t.Fatal("cannot read the RSS of the node")
	}
	ctx, cancel := context.WithCancel(n.t.Context())
	var sampling sync.WaitGroup
	sampling.Go(func() {
		for notify.Pause(ctx, 10*time.Millisecond) == nil {
			n.peakMiB.Store(max(n.peakMiB.Load(), n.residentMiB()))
			if n.peakMiB.Load() > 2*n.limitMiB {
				abort()
			}
		}
	})
	return func() {
		cancel()
		sampling.Wait()
	}
}

// awaitSteadyMemory returns when the node has stopped growing.
func (n *node) awaitSteadyMemory() {
	const toleranceMiB = 5
	interval := 2 * time.Second
	if testing.Short() {
		interval = 500 * time.Millisecond
	}
	for highest := int64(0); n.residentMiB() > highest+toleranceMiB; time.Sleep(interval) {
		highest = n.residentMiB()
	}
}

// keepOpen closes a connection only when the test ends.
func (n *node) keepOpen(c io.Closer) { n.t.Cleanup(func() { c.Close() }) }

// dialFrom returns a dialer with a local address, because nodes share their capacity between hosts.
func dialFrom(host string) func(context.Context, string) (net.Conn, error) {
	d := &net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(host)}}
	return func(ctx context.Context, addr string) (net.Conn, error) { return d.DialContext(ctx, "tcp", addr) }
}
