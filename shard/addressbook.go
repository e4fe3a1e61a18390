package shard

import (
	"maps"
	"slices"
	"sync"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard/transport"
)

// addressBook holds the peer addresses of other nodes from three sources: the address that a node reported when it
// connected, the configured initial cluster, and the cluster map. Any of them can be the newest: all nodes may have moved
// while the cluster was down, or this node's flags may be outdated. If the sources differ, dials rotate through the
// addresses. A wrong one only costs an attempt, because the handshake verifies the peer's identity.
type addressBook struct {
	mu            sync.Mutex // guards the fields below
	initialAddrs  map[string]string
	mapAddrs      map[string]string
	reportedAddrs map[string]string
	lookups       map[string]int // per-node counter for the rotation
}

func newAddressBook(initial map[string]string) *addressBook {
	return &addressBook{
		initialAddrs:  initial,
		mapAddrs:      map[string]string{},
		reportedAddrs: map[string]string{},
		lookups:       map[string]int{},
	}
}

func (b *addressBook) update(m *kvdpb.ClusterMap) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, n := range m.Nodes {
		b.mapAddrs[n.Id] = n.PeerAddr
	}
}

func (b *addressBook) wasInMap(node string) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	_, ok := b.mapAddrs[node]
	return ok
}

// recordPeer records the address that a node of the cluster sent when it connected.
func (b *addressBook) recordPeer(p transport.Peer) {
	if p.Address == "" {
		return
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.reportedAddrs[p.Node] = p.Address
}

// nodes returns the nodes from all sources, sorted.
func (b *addressBook) nodes() []string {
	b.mu.Lock()
	defer b.mu.Unlock()
	addrs := maps.Clone(b.mapAddrs)
	maps.Copy(addrs, b.initialAddrs)
	maps.Copy(addrs, b.reportedAddrs)
	return slices.Sorted(maps.Keys(addrs))
}

// nextAddress returns the next address to try.
func (b *addressBook) nextAddress(node string) (string, bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	known := b.knownAddresses(node)
	if len(known) == 0 {
		return "", false
	}
	i := b.lookups[node] % len(known)
	b.lookups[node]++
	return known[i], true
}

// addresses returns all known addresses of a node.
func (b *addressBook) addresses(node string) []string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.knownAddresses(node)
}

// knownAddresses returns the addresses of a node. The caller holds mu.
func (b *addressBook) knownAddresses(node string) (addrs []string) {
	for _, source := range []map[string]string{b.reportedAddrs, b.initialAddrs, b.mapAddrs} {
		if addr := source[node]; addr != "" && !slices.Contains(addrs, addr) {
			addrs = append(addrs, addr)
		}
	}
	return addrs
}
