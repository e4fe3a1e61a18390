package sim

import (
	"os"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/replica"
)

// Requests that need no quorum are authorized by the node's own permissions. A node that has lost them allows none.
func TestLostPermissionsAllowNoLocalRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Shards: 1})
		defer c.Close()
		c.WaitReady(time.Minute, c.Names()...)
		c.EnableAccessControl(t.Context())
		time.Sleep(time.Second)

		wantRejected := func(want codes.Code) {
			t.Helper()
			_, statusErr := kvdpb.NewClusterClient(c.Conn("n2")).NodeStatus(t.Context(), new(kvdpb.NodeStatusRequest))
			_, inspectErr := kvdpb.NewRecoveryClient(c.Conn("n2")).Inspect(t.Context(), new(kvdpb.InspectRequest))
			for method, err := range map[string]error{"NodeStatus": statusErr, "Inspect": inspectErr} {
				if status.Code(err) != want {
					t.Errorf("unauthenticated %s: got %v, want %v", method, err, want)
				}
			}
		}

		c.StopNode("n2")
		noError(t, os.Remove(replica.StorePath(c.dataDir("n2"), shard.MetaShard)))
		c.Net.Partition([]string{"n2"}, c.NamesExcept("n2"))
		c.StartNode("n2")
		time.Sleep(5 * time.Second)
		wantRejected(codes.Unavailable)

		c.Net.Heal()
		c.WaitReady(time.Minute, "n2")
		wantRejected(codes.Unauthenticated)
	})
}
