package shard

import (
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/store/vfs"
	"github.com/kvd-io/kvd/test/harness/memnet"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// delayedFS waits before it opens the first file of a shard.
type delayedFS struct {
	vfs.FS
	pathPart string
	wait     func()
}

func (d delayedFS) OpenFile(name string, flag int, perm os.FileMode) (*os.File, error) {
	if strings.Contains(name, d.pathPart) {
		d.wait()
	}
	return d.FS.OpenFile(name, flag, perm)
}

// TestNoLeadershipWhileOpening: clients cannot reach a node until all its replicas are open, so the others must not
// hand it the shards that are open already.
func TestNoLeadershipWhileOpening(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		preferred := c.nodes["n1"].Map().Replicas(1)[0]
		other := c.nodes[c.otherNodes(preferred)[0]]
		c.close(preferred)
		c.leader(1)
		time.Sleep(2 * minLeadershipDuration)

		c.configure = func(cfg *Config) {
			cfg.WallClock = virtualWallClock
			cfg.FS = delayedFS{cfg.FS, "shard-2", sync.OnceFunc(func() {
				for range 100 {
					time.Sleep(minLeadershipDuration / 10)
					for _, l := range other.Leaders() {
						if l.Node == preferred {
							t.Errorf("%s leads shard %d, and still opens others", preferred, l.Shard)
							return
						}
					}
				}
			})}
		}

		c.start(preferred)
		c.awaitReady()
		poll.Eventually(t, 10*time.Minute, balanceInterval, poll.True("the preferred leader", func() bool { return c.leader(1).Member().Node == preferred }))
	})
}
