package main

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// readyWait is how long processes may take to start on a busy host.
const readyWait = 3 * time.Minute

// cluster has three kvd nodes, of which at most one is down.
type cluster struct {
	nodes  []*node
	certs  certificates
	client *clientv3.Client // connected to all nodes
}

type node struct {
	name, addr     string // addr is the address for kvd's own clients
	url, eventsURL string // the addresses for etcd clients: url for the default keyspace, events for the keyspace of events
	program, log   string
	args           []string
	process        *process // nil while the node is down
}

func startCluster(ctx context.Context, o options) (*cluster, error) {
	const size, portsPerNode = 3, 5
	ports, err := freePorts(ctx, size*portsPerNode)
	if err != nil {
		return nil, err
	}
	certs, err := makeCertificates(ctx, o)
	if err != nil {
		return nil, err
	}

	c := &cluster{certs: certs}
	var initial []string
	for i := range size {
		name, port := fmt.Sprintf("n%d", i+1), ports[portsPerNode*i:]
		initial = append(initial, name+"="+port[1])
		c.nodes = append(c.nodes, &node{
			name:      name,
			addr:      port[0],
			url:       certs.scheme() + port[3],
			eventsURL: certs.scheme() + port[4],
			program:   o.kvd,
			log:       filepath.Join(o.dir, name+".log"),
			args: append([]string{
				"start", "--name", name, "--data-dir", filepath.Join(o.dir, name),
				"--listen-client", port[0], "--listen-peer", port[1], "--listen-http", port[2], "--listen-etcd", port[3] + "," + port[4] + "=events",
			}, certs.nodeFlags(name)...),
		})
	}
	for _, n := range c.nodes {
		n.args = append(n.args, "--initial-cluster", strings.Join(initial, ","))
	}

	c.client, err = clientv3.New(clientv3.Config{Endpoints: c.urls(), TLS: certs.client, Logger: zap.NewNop()})
	if err != nil {
		return nil, err
	}

	err = c.startAll(ctx)
	if err == nil {
		_, err = commandOutput(ctx, o.kvctl(), append([]string{"etcd", "create", "events", "--endpoints", c.nodes[0].addr}, certs.kvctlFlags()...)...)
	}
	if err != nil {
		c.close()
		return nil, err
	}
	return c, nil
}

// urls returns the addresses of the default keyspace for etcd clients.
func (c *cluster) urls() (urls []string) {
	for _, n := range c.nodes {
		urls = append(urls, n.url)
	}
	return urls
}

// eventsURLs returns the addresses of the keyspace in which Kubernetes stores its events.
func (c *cluster) eventsURLs() (urls []string) {
	for _, n := range c.nodes {
		urls = append(urls, n.eventsURL)
	}
	return urls
}

// startAll starts the nodes that are down, and waits until all nodes serve.
func (c *cluster) startAll(ctx context.Context) error {
	for _, n := range c.nodes {
		if n.process != nil {
			continue
		}
		p, err := startProcess(n.log, nil, n.program, n.args...)
		if err != nil {
			return err
		}
		n.process = p
	}
	ctx, cancel := context.WithTimeout(ctx, readyWait)
	defer cancel()
	for _, n := range c.nodes {
		if err := n.awaitReady(ctx, c.certs); err != nil {
			return err
		}
	}
	return nil
}

// awaitReady waits until a read through this node succeeds.
func (n *node) awaitReady(ctx context.Context, certs certificates) error {
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{n.url}, TLS: certs.client, Logger: zap.NewNop()})
	if err != nil {
		return err
	}
	defer client.Close()

	for {
		read, cancel := context.WithTimeout(ctx, time.Second)
		_, err := client.Get(read, "ready")
		cancel()
		if err == nil {
			return nil
		}

		select {
		case <-n.process.done:
			return fmt.Errorf("%s has ended (%w): see %s", n.name, n.process.err, n.log)
		case <-ctx.Done():
			return fmt.Errorf("%s does not serve: %w", n.name, err)
		case <-time.After(50 * time.Millisecond):
		}
	}
}

// leader returns the leader of the default keyspace.
func (c *cluster) leader(ctx context.Context) (*node, error) {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	var errs []error
	for _, n := range c.nodes {
		status, err := c.client.Status(ctx, n.url)
		if err == nil && status.Leader == status.Header.MemberId {
			return n, nil
		}
		errs = append(errs, err)
	}
	return nil, errors.Join(append(errs, errors.New("no node reports that it leads"))...)
}

func (c *cluster) close() {
	_ = c.client.Close() // the client only reads
	for _, n := range c.nodes {
		n.process.kill()
	}
}
