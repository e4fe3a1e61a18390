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

// A node that starts without the meta shard's data file has no permissions until it replays its log. It does not take that
// to mean that authentication is disabled.
func TestLostMetaFileKeepsAuthentication(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Shards: 1})
		defer c.Close()
		c.WaitReady(time.Minute, c.Names()...)
		noError(t, c.Put(t.Context(), c.Names(), "k", "secret"))
		time.Sleep(time.Second)
		read := &kvdpb.GetOp{Key: []byte("k")}
		stored, err := c.KV("n2").Get(t.Context(), &kvdpb.GetRequest{Op: read, Stale: true})
		noError(t, err)
		read.Revision = stored.Kv.ModRevision
		c.EnableAccessControl(t.Context())
		time.Sleep(time.Second)

		wantRejected := func(want codes.Code) {
			t.Helper()
			resp, err := c.KV("n2").Get(t.Context(), &kvdpb.GetRequest{Op: read})
			if status.Code(err) != want {
				t.Errorf("unauthenticated read: got %q, %v, want %v", resp.GetKv().GetValue(), err, want)
			}
			_, err = kvdpb.NewAccessClient(c.Conn("n2")).GetAccess(t.Context(), new(kvdpb.GetAccessRequest))
			if status.Code(err) != want {
				t.Errorf("unauthenticated admin request: got %v, want %v", err, want)
			}
		}

		c.StopNode("n2")
		noError(t, os.Remove(replica.StorePath(c.dataDir("n2"), shard.MetaShard)))
		c.Net.Partition([]string{"n2"}, c.NamesExcept("n2"))
		c.StartNode("n2")
		time.Sleep(5 * time.Second) // the client reconnects
		wantRejected(codes.Unavailable)

		c.Net.Heal()
		c.WaitReady(time.Minute, "n2")
		wantRejected(codes.Unauthenticated)
	})
}
