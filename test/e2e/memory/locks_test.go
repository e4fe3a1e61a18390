//go:build memory && linux

package memory

import (
	"context"
	"fmt"
	"net/http"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/limits"
)

// largeTickets is the number of tickets whose values add up to 2 MiB.
const largeTickets = 2 * mib / limits.MaxLockValueBytes

var lockCases = []loadCase{
	{name: "http-lock-state", load: httpLockState, probe: probeHTTP},
	{name: "http-lock-wait", load: httpLockWait, probe: probeHTTP},
	{name: "http-lock-list", load: httpLockList, probe: probeHTTP},
}

// addLargeTickets requests locks with the largest values, and returns the first token.
func (n *node) addLargeTickets(ctx context.Context, name func(i int) string) (first uint64, err error) {
	c := n.newClient(loadHost)
	for i := range largeTickets {
		grant, err := c.AcquireLock(ctx, name(i), client.LockRequest{TTL: time.Hour, Value: largeValue[:limits.MaxLockValueBytes]})
		if err != nil {
			return 0, err
		}
		if i == 0 {
			first = grant.Token
		}
	}
	return first, nil
}

func oneLock(int) string { return "leader" }

func (n *node) readLargeTickets(ctx context.Context, path string) error {
	return n.burstFromHosts(ctx, http.MethodGet, path, nil, `"value_base64":`, largeTickets)
}

func httpLockState(ctx context.Context, n *node) error {
	if _, err := n.addLargeTickets(ctx, oneLock); err != nil {
		return err
	}
	return n.readLargeTickets(ctx, "/v1/locks/leader?timeout=10s")
}

func httpLockWait(ctx context.Context, n *node) error {
	holder, err := n.addLargeTickets(ctx, oneLock)
	if err != nil {
		return err
	}
	return n.readLargeTickets(ctx, fmt.Sprint("/v1/locks/leader?timeout=10s&wait=3s&holder=", holder))
}

func httpLockList(ctx context.Context, n *node) error {
	if _, err := n.addLargeTickets(ctx, func(i int) string { return fmt.Sprint("leader/", i) }); err != nil {
		return err
	}
	return n.readLargeTickets(ctx, "/v1/locks?timeout=10s")
}
