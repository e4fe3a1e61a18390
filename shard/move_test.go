package shard

import (
	"errors"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestAllNodesMove: nodes that have all moved report that they need the new addresses of the
// others. Once they have these, they are a cluster again.
func TestAllNodesMove(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		c.put(1, c.keyInShard(1, 0), []byte("v"))
		time.Sleep(5 * time.Second) // all have registered
		c.close()

		knowsAddresses := false
		inner := c.configure
		c.configure = func(cfg *Config) {
			inner(cfg)
			if !knowsAddresses {
				cfg.InitialCluster, cfg.Replicas = nil, 1
			}
		}
		c.changeAddresses(c.names...)
		c.start()
		time.Sleep(2 * isolatedAfter)
		for name, n := range c.nodes {
			if err := n.Ready(); err == nil || !strings.Contains(err.Error(), "--initial-cluster") {
				t.Errorf("%s is lost and says %v", name, err)
			}
		}

		c.close()
		knowsAddresses = true
		c.changeAddresses(c.names...)
		c.start()
		c.awaitReady()
		if v := c.get(1, c.keyInShard(1, 0)); v != "v" {
			t.Errorf("got %q", v)
		}
	})
}

// TestLockFailed: only one of the possible errors means that another process has the lock.
func TestLockFailed(t *testing.T) {
	for err, used := range map[error]bool{syscall.EWOULDBLOCK: true, syscall.ENOLCK: false, syscall.EOPNOTSUPP: false} {
		if got := explainLockError("data", err); errors.Is(got, ErrDirInUse) != used || !errors.Is(got, err) {
			t.Errorf("%v: %v", err, got)
		}
	}
}
