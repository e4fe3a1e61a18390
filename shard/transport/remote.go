package transport

import (
	"github.com/hashicorp/raft"

	"github.com/kvd-io/kvd/shard/member"
)

// remote is another replica of the group. State about it is stored by its Raft id (member.ID). Connections belong to its
// node.
type remote struct {
	id      string
	peer    *peer  // its node
	address uint64 // see member.PackAddress
}

// remote returns the replica of that id.
func (r *Replica) remote(id string) remote {
	m := member.Parse(id)
	return remote{id, r.transport.peer(m.Node), member.PackAddress(r.cfg.ShardID, m.Number)}
}

// sender is a remote replica that sends requests, with its id in the form that Raft's headers need.
type sender struct {
	peer   *peer
	number uint64
	id     []byte // never written to
}

// requestHeader returns the header of a request from the peer's replica with that number. It caches the last sender, because
// nearly all requests come from one leader. That saves an allocation for each.
func (r *Replica) requestHeader(from *peer, number uint64, v raft.ProtocolVersion) raft.RPCHeader {
	s := r.sender.Load()
	if s == nil || s.peer != from || s.number != number {
		s = &sender{from, number, []byte(member.ID{Node: from.node, Number: number}.String())}
		r.sender.Store(s)
	}
	return raft.RPCHeader{ProtocolVersion: v, ID: s.id, Addr: s.id}
}

// replica returns this node's replica with an address, or nil. An earlier replica of the shard had another address. The
// current replica must not serve requests for the earlier one, because it does not know how that one has voted.
func (t *Transport) replica(address uint64) *Replica {
	shard, number := member.UnpackAddress(address)
	if r := (*t.replicas.Load())[shard]; r != nil && r.cfg.Number == number {
		return r
	}
	return nil
}
