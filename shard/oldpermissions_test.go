package shard

import (
	"context"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/shard/access"
	"github.com/kvd-io/kvd/test/harness/memnet"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// returnedChanges are the permission changes that have returned.
type returnedChanges struct {
	mu      sync.Mutex
	changes []returnedChange
}

// returnedChange is a change with the shards and the node that it reported as late.
type returnedChange struct {
	revision   uint64
	lateShards map[string][]uint32
}

func (c *returnedChanges) list() []returnedChange {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Clip(c.changes)
}

// TestNoRequestByOldPermissions: permissions change while links fail. A request that begins after a change has returned is
// authorized by the new permissions, except on the nodes and shards that the change reported as late.
func TestNoRequestByOldPermissions(t *testing.T) {
	random := rand.New(rand.NewPCG(seeded.Seed(t), 1))
	inVirtualTimeOn(t, []string{"n1", "n2", "n3", "n4", "n5"}, func(t *testing.T, c *cluster, net *memnet.Network) {
		inner := c.configure
		c.configure = func(cfg *Config) {
			inner(cfg)
			cfg.Shards, cfg.Replicas = 5, 3
		}
		c.start()
		c.awaitReady()

		var made returnedChanges
		ctx, cancel := context.WithCancel(t.Context())
		var wg sync.WaitGroup
		served, byOld := make([]int, 5), make([]int, 5)
		for shard := range uint32(5) {
			wg.Go(func() { served[shard], byOld[shard] = c.sendRequestsToAll(ctx, shard+1, &made) })
		}

		for range 15 {
			away := []string{c.names[random.IntN(5)], c.names[random.IntN(5)]}
			near := slices.DeleteFunc(slices.Clone(c.names), func(node string) bool { return slices.Contains(away, node) })
			via := near[random.IntN(len(near))]
			switch random.IntN(4) {
			case 0:
				net.Block(away[0], near[0]) // blocks one direction only
			case 1:
				net.Partition(away[:1], []string{via}) // it leads on, with the others
			default:
				net.Partition(away, near)
			}
			if random.IntN(2) == 0 { // otherwise the partitioned leaders still lead
				time.Sleep(time.Duration(random.IntN(5000)) * time.Millisecond)
			}

			c.tryAddUser(c.nodes[via], &made)
			time.Sleep(time.Duration(random.IntN(1000)) * time.Millisecond)
			net.Heal()
			time.Sleep(time.Duration(random.IntN(1500)) * time.Millisecond)
		}

		cancel()
		wg.Wait()
		t.Logf("%d changes; calls by shard %v, of which by older permissions %v", len(made.list()), served, byOld)
		if len(made.list()) == 0 || slices.Min(served) == 0 {
			t.Error("there is a shard that was not used, or no change at all")
		}
	})
}

// tryAddUser makes a change through a node, if possible.
func (c *cluster) tryAddUser(n *Node, made *returnedChanges) {
	ctx, cancel := context.WithTimeout(c.t.Context(), 30*time.Second)
	defer cancel()
	short, stop := context.WithTimeout(ctx, 5*time.Second)
	defer stop()
	reply, err := n.ChangeAccess(short, "a test", newUser("user-"+time.Now().Format("150405.000000")))
	if err != nil {
		return
	}
	_, late, err := n.AwaitAccess(ctx, reply.Revision)
	if err != nil {
		c.t.Error(err)
		return
	}

	named := make(map[string][]uint32)
	for _, l := range late {
		named[l.Node] = l.Shards
	}
	made.mu.Lock()
	defer made.mu.Unlock()
	made.changes = append(made.changes, returnedChange{reply.Revision, named})
}

// sendRequestsToAll sends requests for a shard to all nodes until ctx ends, and authorizes them as a server does. It
// returns the number of served requests, and how many of them were authorized by outdated permissions: a change had
// returned before the request began.
func (c *cluster) sendRequestsToAll(ctx context.Context, shard uint32, made *returnedChanges) (served, byOld int) {
	key := c.keyInShard(shard, 0)
	for ctx.Err() == nil {
		for _, n := range c.runningNodes() {
			r, ok := n.Replica(shard)
			if !ok || !r.IsLeader() {
				continue
			}
			for _, write := range []bool{false, true} {
				known := made.list()
				b := c.sendRequest(ctx, n, r, key, write)
				if b == nil {
					continue
				}
				served++

				old := false
				for _, change := range known {
					if b.Revision() >= change.revision {
						continue
					}
					old = true
					if !slices.Contains(change.lateShards[n.cfg.Node], shard) {
						c.t.Errorf("%s served shard %d (write: %v) by revision %d, after change %d had returned, which named %v",
							n.cfg.Node, shard, write, b.Revision(), change.revision, change.lateShards)
					}
				}
				if old {
					byOld++
				}
			}
		}
		time.Sleep(20 * time.Millisecond)
	}
	return served, byOld
}

// sendRequest sends a request, and returns the permissions that authorized it; nil: it has failed.
func (c *cluster) sendRequest(ctx context.Context, n *Node, r *Replica, key []byte, write bool) *access.Rules {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	b, err := n.Access(ctx)
	if err != nil {
		return nil
	}

	if write {
		if _, err := r.Propose(ctx, newPutGroup(key, []byte("v"))); err != nil {
			return nil
		}
		return b
	}
	if r.Linearize(ctx) != nil {
		return nil
	}
	if current, err := n.Access(ctx); err != nil || current != b {
		return nil // it is authorized again
	}
	return b
}

// TestSourceOfPermissions: a node fetches permissions from a peer that has the newest ones.
func TestSourceOfPermissions(t *testing.T) {
	var p permissions
	p.ObserveRevision("n1", 9)
	p.ObserveRevision("n2", 9)
	p.ObserveRevision("n3", 8)
	if revision, source := p.missingRevision(); revision != 9 || source != "n2" {
		t.Errorf("got revision %d from %s, want 9 from n2", revision, source)
	}
}
