package main

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"net/http"
	"sync"
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/gateway/consul"
	"github.com/kvd-io/kvd/server/gateway/etcd"
	"github.com/kvd-io/kvd/server/gateway/zookeeper"
)

// consulServers serve clients of Consul, on the ports of all nodes in this process.
type consulServers struct {
	all        []*consul.Server
	goroutines sync.WaitGroup
}

func (c *consulServers) open(configs []server.Config, nodes []*server.Node) error {
	for i, node := range nodes {
		port, datacenter := node.ConsulPort()
		if port == nil && configs[i].ListenConsulDNS == "" {
			continue
		}
		cfg := consul.Config{Node: node, Budget: node.Memory(), Datacenter: datacenter, Site: node.Site()}
		var err error
		cfg.Checks, cfg.NoChecks, err = consul.ParseCheckNetworks(configs[i].ConsulChecks)
		if err != nil {
			return err
		}
		cfg.Client.Endpoints, cfg.Client.Logger = node.ClientAddrs(), configs[i].Logger
		s, err := consul.Open(cfg)
		if err != nil {
			c.close()
			return err
		}
		if m := node.Map(); m != nil && m.FeatureLevel < level.Consul { // a new cluster has no map yet
			configs[i].Logger.Warn("Consul clients are rejected until the cluster upgrade is finished: run 'kvctl upgrade finish'")
		}
		c.all = append(c.all, s)
		if addr := configs[i].ListenConsulDNS; addr != "" {
			if err := s.ServeDNS(addr); err != nil {
				c.close()
				return &server.PortError{Field: "listen-consul-dns", Addr: addr, Err: err}
			}
		}
		if port == nil {
			continue
		}
		c.goroutines.Go(func() {
			if err := s.Serve(port); !errors.Is(err, http.ErrServerClosed) {
				configs[i].Logger.Error("consul port failed", "error", err)
			}
		})
	}
	return nil
}

// close closes all servers concurrently.
func (c *consulServers) close() {
	for _, s := range c.all {
		c.goroutines.Go(s.Close)
	}
	c.goroutines.Wait()
	c.all = nil
}

// checkZooKeeperTimeouts rejects an invalid range of session timeouts before the node opens its data.
func checkZooKeeperTimeouts(c server.Config) error {
	err := zookeeper.CheckSessionTimeouts(cmp.Or(c.ZooKeeperMinSessionTimeout, zookeeper.DefaultMinSessionTimeout),
		cmp.Or(c.ZooKeeperMaxSessionTimeout, zookeeper.DefaultMaxSessionTimeout))
	if err != nil {
		return fmt.Errorf("--zookeeper-min-session-timeout, --zookeeper-max-session-timeout: %w", err)
	}
	return nil
}

// zookeeperServers serve clients of ZooKeeper, on the ports of all nodes in this process.
type zookeeperServers struct {
	all        []*zookeeper.Server
	byNode     []atomic.Pointer[zookeeper.Server] // for readiness probes, which begin before open
	goroutines sync.WaitGroup
}

// addToConfigs makes the readiness probes of nodes with a ZooKeeper port wait for the tree.
func (z *zookeeperServers) addToConfigs(configs []server.Config) {
	z.byNode = make([]atomic.Pointer[zookeeper.Server], len(configs))
	for i := range configs {
		if configs[i].ListenZooKeeper == "" {
			continue
		}
		configs[i].ReadinessCheck = func() error {
			if s := z.byNode[i].Load(); s != nil {
				return s.Ready()
			}
			return zookeeper.ErrTreeLoading
		}
	}
}

func (z *zookeeperServers) open(configs []server.Config, nodes []*server.Node) error {
	for i, node := range nodes {
		port, tree := node.ZooKeeperPort()
		if port == nil {
			continue
		}
		cfg := zookeeper.Config{
			Node: node, Tree: tree, Memory: configs[i].ZooKeeperMemory, Budget: node.Memory(), HeapLimit: node.HeapLimit(),
			MinSessionTimeout: configs[i].ZooKeeperMinSessionTimeout, MaxSessionTimeout: configs[i].ZooKeeperMaxSessionTimeout,
		}
		cfg.Client.Endpoints, cfg.Client.Logger = node.ClientAddrs(), configs[i].Logger
		s, err := zookeeper.Open(cfg)
		if err != nil {
			z.close()
			return err
		}
		if m := node.Map(); m != nil && m.FeatureLevel < level.ZooKeeper { // a new cluster has no map yet
			configs[i].Logger.Warn("ZooKeeper clients are rejected until the cluster upgrade is finished: run 'kvctl upgrade finish'")
		}
		if configs[i].Registry != nil {
			registerZooKeeper(configs[i].Registry, s)
		}
		z.all = append(z.all, s)
		z.byNode[i].Store(s)
		z.goroutines.Go(func() {
			if err := s.Serve(port); !errors.Is(err, net.ErrClosed) {
				configs[i].Logger.Error("zookeeper port failed", "error", err)
			}
		})
	}
	return nil
}

// close closes all servers concurrently.
func (z *zookeeperServers) close() {
	for _, s := range z.all {
		z.goroutines.Go(s.Close)
	}
	z.goroutines.Wait()
	z.all = nil
}

// registerZooKeeper adds the figures of a server to the node's metrics.
func registerZooKeeper(reg *prometheus.Registry, s *zookeeper.Server) {
	for _, m := range []struct {
		name, help string
		counter    bool
		value      func(zookeeper.Stats) float64
	}{
		{"kvd_zookeeper_connections", "Open ZooKeeper client connections.", false, func(s zookeeper.Stats) float64 { return float64(s.Connections) }},
		{"kvd_zookeeper_znodes", "Znodes in the node's in-memory tree; 0 while it is loading.", false, func(s zookeeper.Stats) float64 {
			return float64(s.Znodes)
		}},
		{"kvd_zookeeper_watches", "Watches set by ZooKeeper clients.", false, func(s zookeeper.Stats) float64 { return float64(s.Watches) }},
		{"kvd_zookeeper_calls_total", "Requests from ZooKeeper clients.", true, func(s zookeeper.Stats) float64 { return float64(s.Calls) }},
		{"kvd_zookeeper_conflicts_total", "ZooKeeper write batches retried because of a conflicting write.",
			true, func(s zookeeper.Stats) float64 { return float64(s.Conflicts) }},
	} {
		value := func() float64 { return m.value(s.Stats()) }
		if m.counter {
			reg.MustRegister(prometheus.NewCounterFunc(prometheus.CounterOpts{Name: m.name, Help: m.help}, value))
		} else {
			reg.MustRegister(prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: m.name, Help: m.help}, value))
		}
	}
}

// openEtcd serves clients of etcd, on the ports of all nodes in this process.
func openEtcd(configs []server.Config, nodes []*server.Node) ([]*etcd.Server, error) {
	var servers []*etcd.Server
	for i, node := range nodes {
		for _, port := range node.EtcdPorts() {
			s, err := etcd.Open(etcd.Config{
				Listener: port, Options: port.Options, Keyspace: port.Space, Budget: node.Memory(),
				Node: node, Endpoints: node.ClientAddrs(), History: configs[i].Retention.History, Logger: configs[i].Logger,
			})
			if err != nil {
				closeEtcd(servers)
				return nil, err
			}
			servers = append(servers, s)
		}
	}
	return servers, nil
}

// closeEtcd closes all servers concurrently.
func closeEtcd(servers []*etcd.Server) {
	var closing sync.WaitGroup
	for _, s := range servers {
		closing.Go(func() { _ = s.Close() }) // its error is always nil
	}
	closing.Wait()
}
