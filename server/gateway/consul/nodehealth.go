package consul

import (
	"context"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/gateway/consul/probe"
)

// Consul's agents detect by gossip which catalog nodes are down, and each has a check with the result. kvd knows only
// whether its own nodes are down. The check of any other catalog node always passes.

const (
	gossipCheckID   = "serfHealth"
	gossipCheckName = "Serf Health Status"
	// nodeDeadAfter is how long a node is unreachable before its check becomes critical. A restart takes less time.
	nodeDeadAfter = 10 * time.Second
)

// updateNodeHealth updates the gossip check of each kvd node that has registrations. It deletes the
// registrations of nodes that were removed from the cluster.
func (k *checkRunner) updateNodeHealth(ctx context.Context, d *directory) {
	// Read the catalog nodes before the cluster's nodes. Otherwise a node that has just joined could look like a removed one.
	catalogNodes, revision := d.namedNodes()
	if len(catalogNodes) == 0 {
		return
	}

	cluster, err := k.node.Cluster(ctx)
	if err != nil {
		return // the next update tries again
	}
	nodes := make(map[string]*kvdpb.NodeState)
	for _, n := range cluster.GetNodes() {
		nodes[n.Node] = n
	}

	for name, registered := range catalogNodes {
		path := recordPath{nodeName: name, checkID: gossipCheckID}
		n, isNode := nodes[name]
		_, markedDown := d.exactCheck(path)
		switch {
		case !isNode && registered:
			continue // an external catalog node

		case !isNode:
			k.log.Info("removing the services of a node that was removed from the cluster", "host", name)
			k.writeAsNode(name, func(kvc *client.Client) error { return k.removeCatalogNode(ctx, kvc, d, name, revision) })

		case markedDown && !k.isDown(n, markedDown):
			k.writeAsNode(name, func(kvc *client.Client) error {
				_, err := k.deleteSpansAs(ctx, kvc, suffixedKeySpan(k.keyLayout.recordKey(path)))
				return err
			})

		case !markedDown && k.isDown(n, markedDown):
			k.writeAsNode(name, func(kvc *client.Client) error { return k.markDown(ctx, kvc, path) })
		}
	}
}

// markDown stores a critical gossip check. The record exists only while its node is down.
func (k *checkRunner) markDown(ctx context.Context, kvc *client.Client, path recordPath) error {
	record := &checkRecord{check: check{
		CheckID: gossipCheckID,
		Name:    gossipCheckName,
		Status:  probe.Critical,
		Output:  "Agent not live or unreachable",
	}}
	res, err := kvc.Put(ctx, k.keyLayout.recordKey(path), encodeJSON(record), client.AllowReserved())
	k.recordWrite(res.Revision)
	return err
}

// isDown reports whether the check of a node should be critical.
func (k *checkRunner) isDown(n *kvdpb.NodeState, markedDown bool) bool {
	switch {
	case n.GetHeardByPeers(), n.Node == k.node.Name():
		return false
	case markedDown && n.HeardByPeers != nil:
		// A low HeardMs does not prove a recovery, because it restarts at 0 with the meta leader.
		return true
	}
	return n.HeardMs >= uint64(nodeDeadAfter/time.Millisecond)
}

// removeCatalogNode deletes the services and checks of a catalog node, unless the node is registered or they were modified after
// revision.
func (s *Server) removeCatalogNode(ctx context.Context, kvc *client.Client, d *directory, name string, revision uint64) error {
	for spans := range slices.Chunk(d.nodeSpans(name), client.MaxTxnRanges/2) {
		t := client.Txn{If: []client.Compare{client.IfMissing(s.keyLayout.recordKey(recordPath{nodeName: name}))}}
		for _, keys := range spans {
			from, to := client.From(keys.from), client.To(keys.to)
			t.If = append(t.If, client.IfNoneNewer(revision, from, to))
			t.Then = append(t.Then, client.OpDeleteRange(from, to))
		}

		res, err := kvc.Txn(ctx, t)
		s.recordWrite(res.Revision)
		if err != nil || !res.Succeeded {
			return err // the next update decides again
		}
	}
	return nil
}

// writeAsNode calls write with this node's own permissions, and logs any error.
func (k *checkRunner) writeAsNode(nodeName string, write func(kvc *client.Client) error) {
	kvc, release, err := k.clients.Acquire(k.nodeLogin())
	if err == nil {
		defer release(false /* rejected */)
		err = write(kvc)
	}
	if err != nil && k.ctx.Err() == nil {
		k.log.Warn("failed to update the health of a catalog node", "host", nodeName, "error", err)
	}
}
