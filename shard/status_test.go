package shard

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestOldAddressIsNamed: a node has moved, but still advertises its old address. It reports that.
func TestOldAddressIsNamed(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()

		c.close("n2")
		inner, old := c.configure, c.initialCluster["n2"]
		c.configure = func(cfg *Config) { inner(cfg); cfg.AdvertisePeer = old }
		c.start("n2")
		c.waitUntil(time.Minute, func() error {
			err := c.nodes["n2"].Ready()
			if err == nil || !strings.Contains(err.Error(), "this node can reach n1 and n3, but no leader can reach it at "+old) {
				return fmt.Errorf("it says: %w", err)
			}
			return nil
		})

		c.close("n2")
		c.configure = inner
		c.start("n2")
		c.awaitReady()
	})
}
