//go:build browser

package browser

import (
	"errors"
	"fmt"
	"net/url"
	"strings"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/inmemory"
)

// TestManyLocksAndLeases: with 10,000 locks, leases, waiters of a lock, and keys and locks of a lease, the totals are right, and the
// filters find the last one.
func TestManyLocksAndLeases(t *testing.T) {
	t.Parallel()
	const n = 10_000
	ctx := t.Context()
	c := cluster.Start(t, cluster.Options{Nodes: 1, Dir: inmemory.TempDir(t)})
	cl := c.Client()

	// One lease holds all locks, and each of the others waits for the first lock.
	const busy = "{all}00000"
	lease := requestLock(t, cl, busy, client.LockRequest{Owner: "holder"}).Lease
	var writes errgroup.Group
	writes.SetLimit(200)
	for i := 1; i < n; i++ {
		writes.Go(func() error {
			_, err := cl.AcquireLock(ctx, fmt.Sprintf("{all}%05d", i), client.LockRequest{Lease: lease})
			return err
		})
		writes.Go(func() error {
			_, err := cl.Put(ctx, fmt.Sprintf("{all}key-%05d", i), nil, client.WithLease(lease))
			return err
		})
		if i > 1 {
			writes.Go(func() error {
				_, err := cl.AcquireLock(ctx, busy, client.LockRequest{TTL: time.Hour, Owner: fmt.Sprint("waiter-", i)})
				return err
			})
		}
	}
	noError(t, writes.Wait())
	last := requestLock(t, cl, busy, client.LockRequest{Owner: "latest"})
	_, err := cl.Put(ctx, "needle", nil, client.WithLease(last.Lease))
	noError(t, err)

	ui := "http://" + c.Node(0).HTTPAddr + "/ui/#/"
	page := startBrowser(t).openTab(ui + "waits")
	for _, total := range []string{"Locks\n10,000", "Waiters\n9,999", "Leases\n10,000"} {
		page.awaitText(total)
	}
	for _, title := range []string{"Locks", "Leases"} {
		page.awaitInTable(title, "1–25 of 10,000")
		page.pageTable(title)
		page.awaitInTable(title, "26–50 of 10,000")
	}
	page.awaitInTable("Locks", "As of")
	page.checkFit("many locks")
	page.filterTable("Locks", "}09999")
	page.awaitCells("Locks", "Lock", "{all}09999")
	page.filterTable("Leases", "needle")
	page.awaitCells("Leases", "Lease", jsonapi.LeaseID(last.Lease))

	page.goTo(ui + "lock/" + url.PathEscape(busy))
	page.awaitInTable("Waiters", "1–25 of 9,999")
	page.filterTable("Waiters", "latest")
	page.awaitCells("Waiters", "Place", "9,999")
	page.checkFit("many waiters")

	page.click(jsonapi.LeaseID(lease))
	page.awaitInTable("Keys", "1–25 of 9,999")
	page.awaitInTable("Locks", "1–25 of 10,000")
	page.filterTable("Keys", "09999")
	page.awaitCells("Keys", "Key", "{all}key-09999")
	page.filterTable("Locks", "09999")
	page.awaitCells("Locks", "Lock", "{all}09999")

	page.searchAll(jsonapi.LeaseID(last.Lease)[2:])
	page.awaitCells("Keys", "Key", "needle")
	page.searchAll(jsonapi.LeaseID(last.Lease)[:4]) // the slot, which all leases share
	page.awaitInTable("Leases", "1–25")
	page.pageTable("Leases")
	page.awaitInTable("Leases", "26–50")
}

// TestLargeLease: the page and the filter cover a lease whose keys and locks exceed a response, and leases can be sorted by expiry.
func TestLargeLease(t *testing.T) {
	t.Parallel()
	const n = 1100
	ctx := t.Context()
	c := cluster.Start(t, cluster.Options{Nodes: 1, Dir: inmemory.TempDir(t)})
	cl := c.Client()
	large := requestLock(t, cl, "{big}", client.LockRequest{}).Lease
	var writes errgroup.Group
	writes.SetLimit(50)
	for i := range n {
		name := fmt.Sprintf("{big}%04d-%s", i, strings.Repeat("x", 4000))
		writes.Go(func() error {
			_, lockErr := cl.AcquireLock(ctx, name+"-lock", client.LockRequest{Lease: large})
			_, putErr := cl.Put(ctx, name, nil, client.WithLease(large))
			return errors.Join(lockErr, putErr)
		})
	}
	noError(t, writes.Wait())
	var longest uint64
	for hours := range 40 {
		var err error
		longest, err = cl.Grant(ctx, time.Duration(2+hours)*time.Hour)
		noError(t, err)
	}

	ui := "http://" + c.Node(0).HTTPAddr + "/ui/#/"
	page := startBrowser(t).openTab(ui + "lease/" + jsonapi.LeaseID(large))
	page.awaitInTable("Keys", "1–25 of 1,100")
	page.awaitInTable("Locks", "1–25 of 1,101")

	page.goTo(ui + "waits")
	for _, first := range []uint64{longest, large} {
		page.click("Expires in")
		page.awaitTrue(tableJS("Leases") + `.querySelector("[data-head=Lease]")?.innerText === ` + quoteJS(jsonapi.LeaseID(first)))
	}
	page.pageTable("Leases")
	page.awaitInTable("Leases", "26–41 of 41")
	page.filterTable("Leases", "}1099-")
	page.awaitCells("Leases", "Lease", jsonapi.LeaseID(large))
}
