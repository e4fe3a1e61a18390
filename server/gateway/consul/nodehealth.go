package consul

import (
	"context"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/server/gateway/consul/probe"
)

// Consul's agents detect by gossip which machines are down, and each machine has a check with the result. kvd knows only
// whether its own nodes are down. The check of any other machine always passes.

const (
	gossipCheckID   = "serfHealth"
	gossipCheckName = "Serf Health Status"
	// nodeDeadAfter is how long a node is unreachable before its check becomes critical. A restart takes less time.
	nodeDeadAfter = 10 * time.Second
)

// updateNodeHealth updates the checks of the nodes on whose machines something is registered. If a node was removed
// from the cluster, it removes the registrations on its machine.
func (k *checkRunner) updateNodeHealth(ctx context.Context, d *directory) {
	// Read the machines before the cluster's nodes. Otherwise a node that has just joined could look like a removed one.
	machines := d.namedMachines()
	if len(machines) == 0 {
		return
	}
	cluster, err := k.node.Cluster(ctx)
	if err != nil {
		return // the next update tries again
	}
	unreachable := make(map[string]time.Duration)
	for _, n := range cluster.GetNodes() {
		unreachable[n.Node] = time.Duration(n.HeardMs) * time.Millisecond //nolint:gosec // a few days at most
	}
	for _, name := range machines {
		p := recordPath{machine: name, checkID: gossipCheckID}
		downFor, isNode := unreachable[name]
		_, markedDown := d.exactCheck(p)
		switch {
		case !isNode && d.hasNode(name): // a machine of the catalog that is no node
		case !isNode:
			k.log.Info("removing the services of a node that was removed from the cluster", "host", name)
			k.writeAsNode(name, func(by *client.Client) error { return k.deleteSpansAs(ctx, by, d.machineSpans(name)...) })
		case downFor < nodeDeadAfter && markedDown:
			k.writeAsNode(name, func(by *client.Client) error {
				return k.deleteSpansAs(ctx, by, suffixedKeySpan(k.keyLayout.recordKey(p)))
			})
		case downFor >= nodeDeadAfter && !markedDown:
			k.writeAsNode(name, func(by *client.Client) error {
				res, err := by.Put(ctx, k.keyLayout.recordKey(p), encodeJSON(&checkRecord{check: check{
					CheckID: gossipCheckID, Name: gossipCheckName, Status: probe.Critical, Output: "Agent not live or unreachable",
				}}))
				k.recordWrite(res.Revision)
				return err
			})
		}
	}
}

// writeAsNode calls write with this node's own rights, and logs an error.
func (k *checkRunner) writeAsNode(machine string, write func(by *client.Client) error) {
	by, done, err := k.clients.Acquire(k.nodeLogin())
	if err == nil {
		defer done(false)
		err = write(by)
	}
	if err != nil {
		k.log.Warn("failed to update the health of a catalog node", "host", machine, "error", err)
	}
}
