package consul

import (
	"net"
	"net/http"
	"strconv"
)

const (
	// consulVersion is the release of Consul whose API kvd implements. Some applications check it.
	consulVersion = "1.22.0"
	// serverPort and gossipPort are Consul's ports for traffic between agents. kvd does not open them, but applications
	// display them.
	serverPort = 8300
	gossipPort = 8301
	// memberAlive is the status of a healthy member in Consul's API.
	memberAlive = 1
)

// serveRoot handles GET /, which load balancers and new users request to test the port.
func (c *call) serveRoot() (any, error) {
	return nil, &httpError{http.StatusOK, "kvd serves the Consul API under /v1/. The dashboard is on the node's HTTP port."}
}

// showLeader responds with the address of the node that leads the datacenter's shard, or with "" if there is no leader.
func (c *call) showLeader() (any, error) {
	leader := c.node.Leader(string(c.keyLayout))
	for _, n := range c.node.Map().GetNodes() {
		if n.Id == leader {
			return net.JoinHostPort(consulNodeOf(n).addr, strconv.Itoa(serverPort)), nil
		}
	}
	return "", nil
}

func (c *call) showPeers() (any, error) {
	peers := []string{}
	for _, n := range c.node.Map().GetNodes() {
		peers = append(peers, net.JoinHostPort(consulNodeOf(n).addr, strconv.Itoa(serverPort)))
	}
	return peers, nil
}

// showSelf describes the agent on the caller's catalog node.
func (c *call) showSelf() (any, error) {
	agent := c.callerNode()
	return map[string]any{
		"Config": map[string]any{
			"Datacenter":        c.datacenter,
			"PrimaryDatacenter": c.datacenter,
			"NodeName":          agent.name,
			"NodeID":            agent.id(),
			"Server":            true,
			"Version":           consulVersion,
			"SessionTTLMin":     minTTL,
		},
		"Member": c.member(agent),
		"Meta":   map[string]string{},
		"Stats":  map[string]any{},
	}, nil
}

// member describes a catalog node as a member of Consul's gossip pool.
func (c *call) member(agent consulNode) map[string]any {
	return map[string]any{
		"Name":   agent.name,
		"Addr":   agent.addr,
		"Port":   gossipPort,
		"Status": memberAlive,
		"Tags":   map[string]string{"dc": c.datacenter, "role": "consul", "id": agent.id()},
	}
}

// listMembers lists the nodes of the cluster.
func (c *call) listMembers() (any, error) {
	members := []any{}
	for _, n := range c.node.Map().GetNodes() {
		members = append(members, c.member(consulNodeOf(n)))
	}
	return members, nil
}
