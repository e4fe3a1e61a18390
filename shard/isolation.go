package shard

import (
	"context"
	"log/slog"
	"strings"
	"sync/atomic"
	"time"
)

const (
	// isolatedAfter is how long most of the cluster must be unreachable before a node reports it. This allows for peers that
	// start a little later.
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
	problem            atomic.Pointer[string] // nil unless the node is isolated
}

// watch checks the other nodes until ctx is done.
func (im *isolationMonitor) watch(ctx context.Context) {
	check := time.NewTicker(isolationInterval)
	defer check.Stop()

	lastConnected := time.Now()
	for {
		select {
		case <-ctx.Done():
			return
		case <-check.C:
		}

		unreachable, total := im.unreachable()
		reachesMajority := 2*len(unreachable) < total
		// A node that reaches the meta shard's leader learns the current addresses from it.
		if reachesMajority || !im.inCluster() || im.knowsMetaLeader() {
			lastConnected = time.Now()
			im.problem.Store(nil)
			continue
		}
		if time.Since(lastConnected) < isolatedAfter {
			continue
		}

		problem := im.explain(unreachable)
		previous := im.problem.Swap(&problem)
		if previous == nil {
			im.logger.Warn("most of the cluster is unreachable: " + problem)
		}
	}
}

// explain lists the unreachable nodes with their addresses, and suggests a fix.
func (im *isolationMonitor) explain(unreachable []string) string {
	endpoints := make([]string, len(unreachable))
	for i, node := range unreachable {
		endpoints[i] = node + " at " + strings.Join(im.addressBook.addresses(node), " or ")
	}

	text := "no response from " + strings.Join(endpoints, " or from ") + ": "
	for _, node := range unreachable {
		if err := im.certificateProblem(node); err != nil {
			return text + err.Error()
		}
	}
	return text + "if addresses have changed, restart each node with the current addresses in --initial-cluster"
}

// unreachable returns the nodes that this one does not hear from, and the number of all nodes.
func (im *isolationMonitor) unreachable() (nodes []string, total int) {
	m, _ := im.clusterMap.Get()
	for _, n := range m.Nodes {
		if !im.alive(n.Id) {
			nodes = append(nodes, n.Id)
		}
	}
	return nodes, len(m.Nodes)
}
