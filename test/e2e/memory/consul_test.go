//go:build memory && linux

package memory

import (
	"bytes"
	"context"
	"fmt"
	"net/http"
)

const (
	consulValueBytes = 512 << 10
	consulTreeKeys   = 300
)

var consulCases = []loadCase{
	{name: "consul-get-unread", fill: fillConsul(1), load: consulGetUnread, probe: probeConsul},
	{name: "consul-recurse", short: true, fill: fillConsul(consulTreeKeys), load: consulRecurse, probe: probeConsul},
	{name: "consul-keys", fill: fillConsul(1200), load: consulKeys, probe: probeConsul},
	{name: "consul-put", load: consulPutBurst, probe: probeConsul},
	{name: "consul-blocking", fill: fillConsul(1), load: consulBlocking, probe: probeConsul},
	{name: "consul-idle", load: idleConnections(openConsul), probe: probeConsul},
}

func probeConsul(n *node, host string) func(context.Context) error {
	return n.dialHTTP(n.ConsulAddr, host).probe("/v1/kv/probe")
}

func fillConsul(keys int) step {
	return func(ctx context.Context, n *node) error {
		c := n.dialHTTP(n.ConsulAddr, loadHost)
		defer c.transport.CloseIdleConnections()
		return inParallel(keys, fillers(consulValueBytes), func(i int) error { return c.put(ctx, "/v1/kv/"+key(i), largeValue[:consulValueBytes]) })
	}
}

func consulGetUnread(ctx context.Context, n *node) error {
	return n.readAfterUnread(ctx, n.ConsulAddr, "/v1/kv/"+key(0))
}

func consulRecurse(ctx context.Context, n *node) error {
	tree, err := n.dialHTTP(n.ConsulAddr, loadHost).get(ctx, "/v1/kv/big/?recurse")
	return wantCount("values", bytes.Count(tree, []byte(`"Value":"`)), consulTreeKeys, err)
}

func consulKeys(ctx context.Context, n *node) error {
	names, err := n.dialHTTP(n.ConsulAddr, loadHost).get(ctx, "/v1/kv/?keys&separator=/")
	if want := `["big/","probe"]` + "\n"; err == nil && string(names) != want {
		return fmt.Errorf("got %q, want %q", names, want)
	}
	return err
}

func consulPutBurst(ctx context.Context, n *node) error {
	c := n.dialHTTP(n.ConsulAddr, loadHost)
	return burst(500, func(i int) error {
		return retry(ctx, func() error { return c.put(ctx, "/v1/kv/"+key(i), largeValue[:consulValueBytes]) })
	})
}

// consulBlocking starts 2,000 blocking queries for a large key, and then wakes them all.
func consulBlocking(ctx context.Context, n *node) error {
	c, path := n.dialHTTP(n.ConsulAddr, otherHost), "/v1/kv/"+key(0)
	_, header, err := c.do(ctx, http.MethodGet, path, nil)
	if err != nil {
		return err
	}
	if err := n.getUnread(ctx, n.ConsulAddr, path+"?index="+header.Get("X-Consul-Index"), 2000, 1); err != nil {
		return err
	}
	n.awaitSteadyMemory()
	return retry(ctx, func() error { return c.put(ctx, path, largeValue[1:consulValueBytes]) })
}

func openConsul(ctx context.Context, n *node) error {
	_, err := n.dialHTTP(n.ConsulAddr, loadHost).get(ctx, "/v1/status/leader")
	return err
}
