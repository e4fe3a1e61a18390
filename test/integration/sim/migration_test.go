package sim

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
)

// TestNothingIsServedBeforeMigration: a client that does not check the feature level gets not even a stale read, and is told why.
func TestNothingIsServedBeforeMigration(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Nodes: 3, Shards: 1, BootstrapLevel: new(uint32(level.Oldest - 1))})
		defer c.Close()
		time.Sleep(30 * time.Second)

		for _, name := range c.Names() {
			_, err := c.KV(name).Get(t.Context(), &kvdpb.GetRequest{Op: &kvdpb.GetOp{Key: []byte("k")}, Stale: true})
			if err == nil || !strings.Contains(err.Error(), "not all nodes have run the new release") {
				t.Errorf("%s: got %v, want the next step of the upgrade", name, err)
			}
		}
	})
}
