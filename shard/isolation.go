package shard

import (
	"context"
	"log/slog"
	"strings"
	"sync/atomic"
	"time"
)

const (
	// isolatedAfter is how long a node must miss most of its cluster before it reports that. After a start of the
	// cluster, the others may come up a little later.
	isolatedAfter     = 5 * time.Second
	isolationInterval = time.Second
)

// isolationMonitor detects that this node cannot reach most of its cluster. Usually the other nodes are down. But if
// all nodes have new addresses, none can find another, and an operator has to start them with the new ones.
type isolationMonitor struct {
	node               string
	inCluster          func() bool // reports whether the node is in a cluster
	knowsMetaLeader    func() bool
	clusterMap         *mapView
	addressBook        *addressBook
	alive              func(node string) bool
	certificateProblem func(node string) error // see Transport.CertificateProblem
	logger             *slog.Logger
	problem            atomic.Pointer[string] // nil: the node reaches most of the others
}

// watch checks the other nodes until ctx ends.
func (im *isolationMonitor) watch(ctx context.Context) {
	check := time.NewTicker(isolationInterval)
	defer check.Stop()
	together := time.Now()
	for {
		select {
		case <-ctx.Done():
			return
		case <-check.C:
		}
		silent, all := im.unreachable()
		// Nodes without a common shard exchange no messages, so a new node may hear only from the meta shard's leader.
		if 2*len(silent) < all || !im.inCluster() || im.knowsMetaLeader() {
			together = time.Now()
			im.problem.Store(nil)
			continue
		}
		if time.Since(together) < isolatedAfter {
			continue
		}
		where := im.explain(silent)
		if im.problem.Swap(&where) == nil {
			im.logger.Warn("most of the cluster is unreachable: " + where)
		}
	}
}

// explain describes which nodes are unreachable at which addresses, and what helps.
func (im *isolationMonitor) explain(silent []string) string {
	where := make([]string, len(silent))
	for i, node := range silent {
		where[i] = node + " at " + strings.Join(im.addressBook.addresses(node), " or ")
	}
	text := "no response from " + strings.Join(where, " or from ") + ": "
	for _, node := range silent {
		if err := im.certificateProblem(node); err != nil {
			return text + err.Error()
		}
	}
	return text + "if addresses have changed, restart each node with the current addresses in --initial-cluster"
}

// unreachable returns the nodes that this one does not hear from, and the number of all nodes.
func (im *isolationMonitor) unreachable() (silent []string, all int) {
	m, _ := im.clusterMap.Get()
	for _, n := range m.Nodes {
		if !im.alive(n.Id) {
			silent = append(silent, n.Id)
		}
	}
	return silent, len(m.Nodes)
}
