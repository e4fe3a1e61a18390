package transport

import (
	"github.com/hashicorp/raft"

	"github.com/kvd-io/kvd/shard/member"
)

// remote is another replica of the group. Per-replica state is keyed by its Raft ID (member.ID), whereas connections are
// per node.
type remote struct {
	id      string
	peer    *peer  // its node
	address uint64 // see member.PackAddress
}

// remote returns the replica with the given Raft ID.
func (r *Replica) remote(id string) remote {
	m := member.Parse(id)
	return remote{
		id:      id,
		peer:    r.transport.peer(m.Node),
		address: member.PackAddress(r.cfg.ShardID, m.Number),
	}
}

// sender is a remote replica that sends requests, with its id in the form that Raft's headers need.
type sender struct {
	peer   *peer
	number uint64
	id     []byte // never written to
}

// requestHeader returns the Raft header for a request from the given replica of a peer. Nearly all requests come from the
// same leader, so caching the last sender saves an allocation per request.
func (r *Replica) requestHeader(from *peer, number uint64, v raft.ProtocolVersion) raft.RPCHeader {
	s := r.sender.Load()
	cached := s != nil && s.peer == from && s.number == number
	if !cached {
		id := member.ID{Node: from.node, Number: number}
		s = &sender{peer: from, number: number, id: []byte(id.String())}
		r.sender.Store(s)
	}
	return raft.RPCHeader{ProtocolVersion: v, ID: s.id, Addr: s.id}
}

// replica returns the local replica with the given address, or nil. The replica number must match too: a replica must not
// serve requests addressed to its predecessor, because it does not know how the predecessor voted.
func (t *Transport) replica(address uint64) *Replica {
	shard, number := member.UnpackAddress(address)
	if r := (*t.replicas.Load())[shard]; r != nil && r.cfg.Number == number {
		return r
	}
	return nil
}
