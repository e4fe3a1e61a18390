//go:build deploy

package chart

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/notify"
)

const (
	loadPrefix   = "load/"
	loadInterval = 200 * time.Millisecond
	// writeTimeout ends a write that hangs. Shorter outages show in watchQuorums.
	writeTimeout = time.Minute
)

// load writes new keys to all shards. It fails the test if a write fails or a shard loses quorum.
type load struct {
	stop         func()
	acknowledged []string // complete after stop
}

func (n *namespace) startLoad() *load {
	c := n.connect("admin")
	ctx, cancel := context.WithCancel(context.Background())
	var workers sync.WaitGroup
	l := &load{stop: func() {
		cancel()
		workers.Wait()
	}}
	n.t.Cleanup(l.stop)

	workers.Go(func() {
		for i := 0; notify.Pause(ctx, loadInterval) == nil; i++ {
			key := fmt.Sprint(loadPrefix, i)
			writeCtx, done := context.WithTimeout(context.Background(), writeTimeout)
			_, err := c.Put(writeCtx, key, []byte(key))
			done()
			if err != nil {
				n.t.Errorf("%s: %v", time.Now().Format(time.TimeOnly), err)
				continue
			}
			l.acknowledged = append(l.acknowledged, key)
		}
	})
	workers.Go(func() { n.watchQuorums(ctx, c) })
	return l
}

// watchQuorums checks, whenever a node stops, that a majority of each shard's voters still runs. Retried writes would
// hide a short outage.
func (n *namespace) watchQuorums(ctx context.Context, c *client.Client) {
	previous := n.runningNodes()
	for notify.Pause(ctx, 50*time.Millisecond) == nil {
		running := n.runningNodes()
		for name := range previous {
			if running[name] != nil {
				continue
			}
			if err := checkQuorums(c, running); err != nil {
				n.t.Errorf("after %s stopped: %v", name, err)
			}
		}
		previous = running
	}
}

func checkQuorums(c *client.Client, running map[string]*pod) error {
	ctx, cancel := context.WithTimeout(context.Background(), writeTimeout)
	defer cancel()
	clusterMap, err := c.Admin().LatestClusterMap(ctx)
	if err != nil {
		return err
	}

	for _, shard := range append(clusterMap.Shards, client.MapShard{Replicas: clusterMap.MetaReplicas}) {
		voters := 0
		for _, node := range shard.Replicas {
			if running[node] != nil {
				voters++
			}
		}
		if 2*voters <= len(shard.Replicas) {
			return fmt.Errorf("shard %d has %d of the voters %v running, want a majority", shard.ID, voters, shard.Replicas)
		}
	}
	return nil
}

// checkWrites stops a load, and checks that the cluster has all of its acknowledged writes.
func (n *namespace) checkWrites(l *load) {
	n.t.Helper()
	l.stop()
	if len(l.acknowledged) == 0 {
		n.t.Fatal("no write was acknowledged")
	}

	stored := map[string]string{}
	for kv, err := range n.connect("admin").Range(n.t.Context(), client.Prefix(loadPrefix)) {
		noError(n.t, err)
		stored[kv.Key] = string(kv.Value)
	}
	for _, key := range l.acknowledged {
		if stored[key] != key {
			n.t.Fatalf("%s = %q, want the acknowledged value", key, stored[key])
		}
	}
	n.t.Logf("all %d acknowledged writes are present", len(l.acknowledged))
}
