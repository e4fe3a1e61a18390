package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/kvd-io/kvd/test/harness/proxy"
)

// cutSettle is the time after a cut in which the proxy may still write bytes that it had already accepted.
const cutSettle = 50 * time.Millisecond

// direction is the direction in which a node is partitioned from all others.
type direction bool

const (
	inbound  direction = false // the node receives nothing
	outbound direction = true  // nothing from the node is delivered
)

// network has the proxies between the nodes of a system. It is nil if there are none.
type network struct {
	links *proxy.Links
	hosts []string // names of the nodes, by index

	baseline   map[route]proxy.Traffic // traffic when the last cut was repaired, or at the start
	cutRoutes  map[route]proxy.Traffic // routes that are cut, with their traffic at the time of the cut
	openRoutes map[route]proxy.Traffic // the opposite routes, which are open, with their traffic at that time
}

// route is one direction between two nodes.
type route struct{ from, to string }

// newNetwork creates the proxies. The function `open` must open their links.
func newNetwork(hosts []string, open func(*proxy.Links) error) (*network, error) {
	n := &network{links: proxy.New(), hosts: hosts}
	if err := open(n.links); err != nil {
		n.close()
		return nil, fmt.Errorf("open proxies: %w", err)
	}
	n.baseline = n.traffic(n.routes())
	return n, nil
}

func (n *network) close() {
	if n != nil {
		n.links.Close()
	}
}

// routes returns both directions between each two nodes.
func (n *network) routes() (routes []route) {
	for _, from := range n.hosts {
		for _, to := range n.hosts {
			if from != to {
				routes = append(routes, route{from, to})
			}
		}
	}
	return routes
}

func (n *network) traffic(routes []route) map[route]proxy.Traffic {
	t := make(map[route]proxy.Traffic, len(routes))
	for _, w := range routes {
		t[w] = n.links.Traffic(w.from, w.to)
	}
	return t
}

// cut holds back all data that is sent to a node (inbound), or by it (outbound). It fails if the nodes have not used
// all routes since the last cut, because then their traffic does not go through the proxies.
func (n *network) cut(victim int, dir direction) error {
	for w, now := range n.traffic(n.routes()) {
		if now.Delivered == n.baseline[w].Delivered {
			return fmt.Errorf("cut off %s: the proxy has carried nothing from %s to %s", n.hosts[victim], w.from, w.to)
		}
	}

	var closed, open []route
	for i, other := range n.hosts {
		if i == victim {
			continue
		}
		in, out := route{other, n.hosts[victim]}, route{n.hosts[victim], other}
		if dir == outbound {
			in, out = out, in
		}
		n.links.Block(in.from, in.to)
		closed, open = append(closed, in), append(open, out)
	}

	time.Sleep(cutSettle)
	n.cutRoutes, n.openRoutes = n.traffic(closed), n.traffic(open)
	return nil
}

// restore repairs a cut. It returns an error if the cut had no effect: data passed a cut route, no node tried to use a
// cut route, or an open route carried nothing.
func (n *network) restore() error {
	var errs []error
	for w, before := range n.cutRoutes {
		now := n.links.Traffic(w.from, w.to)
		if now.Delivered != before.Delivered {
			errs = append(errs, fmt.Errorf("%d bytes were delivered from %s to %s, although the route was cut", now.Delivered-before.Delivered, w.from, w.to))
		}
		if now.Sent == before.Sent {
			errs = append(errs, fmt.Errorf("%s sent nothing to %s, so the cut had no effect", w.from, w.to))
		}
	}
	for w, before := range n.openRoutes {
		if n.links.Traffic(w.from, w.to).Delivered == before.Delivered {
			errs = append(errs, fmt.Errorf("nothing was delivered from %s to %s, although the route was open", w.from, w.to))
		}
	}

	for w := range n.cutRoutes {
		n.links.Unblock(w.from, w.to)
	}
	n.cutRoutes = nil
	n.openRoutes = nil
	n.baseline = n.traffic(n.routes())
	return errors.Join(errs...)
}

// disturb changes the links between a node and each other one. The returned function fails if they have carried nothing
// since then.
func (n *network) disturb(victim int, change func(links *proxy.Links, node, other string)) (check func() error) {
	node := n.hosts[victim]
	routes := slices.DeleteFunc(n.routes(), func(r route) bool { return r.from != node })
	for _, r := range routes {
		change(n.links, node, r.to)
	}
	before := n.traffic(routes)
	return func() error {
		for r, now := range n.traffic(routes) {
			if now.Delivered == before[r].Delivered {
				return fmt.Errorf("the proxy has carried nothing from %s to %s", r.from, r.to)
			}
		}
		return nil
	}
}

// pairLinks opens a link between each two nodes, for systems in which each node can dial a peer at a different address.
// Node i reaches node j at dials[i][j].
func pairLinks(ctx context.Context, links *proxy.Links, hosts, targets []string) (dials [][]string, err error) {
	dials = make([][]string, len(hosts))
	for i, from := range hosts {
		dials[i] = make([]string, len(hosts))
		for j, to := range hosts {
			if i == j {
				continue
			}
			dials[i][j], err = links.Open(ctx, from, to, targets[j])
			if err != nil {
				return nil, err
			}
		}
	}
	return dials, nil
}

// sharedLinks opens one link to each node, for systems in which all nodes dial a peer at the same address. The link has
// to find out which node has dialled, so processes must have all nodes.
func sharedLinks(ctx context.Context, links *proxy.Links, hosts, targets []string, processes nodes) (addrs []string, err error) {
	addrs = make([]string, len(hosts))
	for i, to := range hosts {
		addrs[i], err = links.OpenShared(ctx, to, targets[i], processes.nodeOfConn)
		if err != nil {
			return nil, err
		}
	}
	return addrs, nil
}
