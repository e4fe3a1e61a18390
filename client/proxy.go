package client

import (
	"fmt"

	"github.com/kvd-io/kvd/client/internal/cluster"
)

// Proxy creates clients that share one routing table and one connection to each node. It is intended for the gateways inside a
// node. It is safe for concurrent use.
//
// Experimental: it may change in any release.
type Proxy struct {
	cfg     Config
	cluster *cluster.Cluster
	waits   cluster.Waits // shared, because streams are limited per connection
}

// NewProxy returns a proxy that runs in a node. It ignores the token in cfg.
//
// Experimental: see [Proxy].
func NewProxy(node cluster.ProxyNode, cfg Config) (*Proxy, error) {
	cfg.Token, cfg.TokenFile = "", ""
	if err := cfg.Validate(); err != nil {
		return nil, err
	}

	cfg = cfg.withDefaults()
	conn, err := cluster.NewProxy(node, cfg.clusterConfig(), errorConstructors())
	if err != nil {
		return nil, fmt.Errorf("client: %w", err)
	}
	return &Proxy{cfg: cfg, cluster: conn}, nil
}

// Client returns a client whose requests have the permissions of user, or of token. from is the address that the audit log records.
// Each may be empty. It fails if the token is malformed. Closing the client leaves the
// connections open. With maintainsStandby, the client may keep ZooKeeper sessions in a standby.
func (p *Proxy) Client(user, from, token string, maintainsStandby bool) (*Client, error) {
	cfg := p.cfg
	cfg.Token = token
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	return newClient(cfg, p.cluster.ForUser(user, from, token, maintainsStandby), &p.waits), nil
}

// Close waits up to Config.CloseTimeout for the operations of all clients, and closes the connections.
func (p *Proxy) Close() { p.cluster.Close() }
