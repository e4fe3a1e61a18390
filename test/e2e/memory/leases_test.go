//go:build memory && linux

package memory

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/lock"
)

var leaseCases = []loadCase{
	{name: "leases-granted", short: true, load: grantedLeases, probe: probeNative},
	{name: "leases-locks", load: leasedLocks, probe: probeNative},
}

// repeatUntilLimit runs a write on many goroutines until each has reached a lease limit, and returns how many succeeded.
func repeatUntilLimit(write func(i int64) error) (int, error) {
	var next, written atomic.Int64
	err := burst(512, func(int) error {
		for {
			err := write(next.Add(1))
			if errors.Is(err, client.ErrLeaseLimit) {
				return nil
			}
			if err != nil {
				return err
			}
			written.Add(1)
		}
	})
	return int(written.Load()), err
}

// grantedLeases grants all leases that the node accepts, and then lists them several times concurrently, without pages.
func grantedLeases(ctx context.Context, n *node) error {
	c := n.newClient(loadHost)
	granted, err := repeatUntilLimit(func(int64) error {
		_, err := c.Grant(ctx, time.Hour)
		return err
	})
	if err != nil {
		return err
	}
	n.t.Logf("%d leases are granted", granted)
	if want := int(n.limitMiB) * mib / 8 / lock.LeaseHeapBytes; granted < want {
		return fmt.Errorf("got %d leases, want at least %d", granted, want)
	}

	return burst(4, func(int) error {
		data, err := n.dialHTTP(n.HTTPAddr, loadHost).get(ctx, "/v1/leases?timeout=1m")
		if err != nil {
			return err
		}
		var list jsonapi.Leases
		err = json.Unmarshal(data, &list)
		return wantCount("leases", len(list.Leases), granted, err)
	})
}

// leasedLocks acquires all locks that the node accepts, each with its own lease.
func leasedLocks(ctx context.Context, n *node) error {
	c := n.newClient(loadHost)
	held, err := repeatUntilLimit(func(i int64) error {
		_, err := c.AcquireLock(ctx, fmt.Sprint("lock/", i), client.LockRequest{TTL: time.Hour, Value: largeValue[:1000]})
		return err
	})
	n.t.Logf("%d locks are held", held)
	return err
}
