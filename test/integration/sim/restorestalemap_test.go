package sim

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/twophase"
	"github.com/kvd-io/kvd/test/harness/check"
)

// checkOneOwnerPerKey sends puts directly to every shard on every node, and checks that exactly one shard accepts each.
func checkOneOwnerPerKey(t *testing.T, c *Cluster, shards uint32) {
	t.Helper()
	for key := byte('a'); key <= 'z'; key++ {
		var owners []uint32
		for id := uint32(1); id <= shards; id++ {
			for _, node := range c.Names() {
				req := &kvdpb.PutRequest{Header: &kvdpb.Header{Shard: id}, Op: &kvdpb.PutOp{Key: []byte{key}}}
				if _, err := c.KV(node).Put(timeoutContext(t, time.Second), req); err == nil {
					owners = append(owners, id)
				}
			}
		}
		if len(owners) != 1 {
			t.Fatalf("key %c: got puts acknowledged by shards %v, want one shard", key, owners)
		}
	}
}

// TestCloseAfterHandOver: a restore closes and reopens a shard before the cluster map shows its last hand-over. The shard
// must not get these slots back.
func TestCloseAfterHandOver(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		resolved := make(chan string, 16)
		c := Start(t, Config{
			Latency:       20 * time.Millisecond,
			ConfigureNode: func(cfg *server.Config) { cfg.Replicas = 1 },
			OnTxnStep: func(node string, step shard.TxnStep) {
				if step == twophase.StepResolved {
					resolved <- node
				}
			},
		})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		cl := c.Connect("app", client.Config{})
		_, _, err := cl.Admin().Reshard(timeoutContext(t, recoverTimeout), client.ShardChange{Remove: []uint32{2}}, false)
		noError(t, err)

		source := <-resolved
		c.Net.Partition([]string{source}, c.NamesExcept(source))
		backup := kvdpb.NewBackupClient(c.Conn(source))
		_, err = backup.CloseShard(timeoutContext(t, time.Second), &kvdpb.CloseShardRequest{Header: &kvdpb.Header{Shard: 2}})
		t.Log("close:", err)
		_, err = backup.OpenShard(timeoutContext(t, time.Second), &kvdpb.OpenShardRequest{Header: &kvdpb.Header{Shard: 2}})
		t.Log("open:", err)

		c.Net.Heal()
		time.Sleep(30 * time.Second)
		checkOneOwnerPerKey(t, c, 2)
	})
}

// TestOpenWithStaleMap: a restore follows a slot move so closely that some nodes still have the previous cluster map.
// Their shards must not open with the slots in that map.
func TestOpenWithStaleMap(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{ConfigureNode: func(cfg *server.Config) { cfg.Replicas = 1 }})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		time.Sleep(time.Minute)
		cl := c.Connect("app", client.Config{})
		ctx := timeoutContext(t, moveTimeout)
		_, _, err := cl.Admin().Reshard(ctx, client.ShardChange{Add: 1}, false)
		noError(t, err)
		noError(t, check.AwaitShards(ctx, cl, 1, 2, 3))
		noError(t, cl.Admin().BeginRestore(ctx, 0 /* above */))
		noError(t, cl.Admin().FinishRestore(ctx))

		time.Sleep(30 * time.Second)
		checkOneOwnerPerKey(t, c, 3)
	})
}
