package web

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/grant"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

// The keys of a lease may be in any shard, so a search reads each lease separately. It reads concurrentLeaseReads at a time.
const concurrentLeaseReads = 8

// leaseMatches is a page of the leases that a search has found.
type leaseMatches struct {
	jsonapi.Leases
	Searched int `json:"looked"`
}

// searchLeases responds with up to limit leases that match ?contains=. It examines one page of leases, or as many as
// searchTimeout allows.
func (c *call) searchLeases(ctx context.Context, after uint64, limit int) error {
	page, err := c.client.LeasePage(ctx, after, defaultPageSize)
	if err != nil {
		return err
	}

	var found []client.LeaseInfo
	searched := 0
	deadline := time.Now().Add(searchTimeout)
	for batch := range slices.Chunk(page.Leases, concurrentLeaseReads) {
		matches, err := c.matchLeases(ctx, batch)
		if err != nil {
			return err
		}
		for i := 0; i < len(batch) && len(found) < limit; i++ {
			searched++
			if matches[i] {
				found = append(found, batch[i])
			}
		}
		if len(found) == limit || time.Now().After(deadline) {
			break
		}
	}

	if searched < len(page.Leases) {
		page.Next = page.Leases[searched-1].ID
	}
	out := leaseMatches{Leases: jsonapi.NewLeases(found), Searched: searched}
	out.NextToken = jsonapi.LeasePageToken(page)
	return c.respond(out)
}

// matchLeases reports for each lease whether its ID, or one of its keys or locks, contains ?contains= in upper or lower case.
func (c *call) matchLeases(ctx context.Context, leases []client.LeaseInfo) ([]bool, error) {
	text := strings.ToLower(c.textParam("contains"))
	hasText := func(name string) bool { return strings.Contains(strings.ToLower(name), text) }

	matches := make([]bool, len(leases))
	reads, ctx := errgroup.WithContext(ctx)
	for i := range leases {
		id := leases[i].ID
		matches[i] = hasText(jsonapi.LeaseID(id))
		if matches[i] {
			continue
		}
		reads.Go(func() (err error) {
			matches[i], err = c.leaseHasName(ctx, id, hasText)
			return err
		})
	}
	return matches, reads.Wait()
}

// leaseHasName reports whether any key or lock of a lease matches.
func (c *call) leaseHasName(ctx context.Context, id uint64, matches func(name string) bool) (bool, error) {
	ctx, memory := grant.NewScope(ctx)
	defer memory.DropAll()

	for at := new(leaseCursor); at != nil; {
		memory.DropAll()
		part, err := c.readLeasePart(ctx, id, *at)
		if errors.Is(err, client.ErrLeaseNotFound) {
			return false, nil // it has expired since it was listed
		}
		if err != nil {
			return false, err
		}
		if slices.ContainsFunc(part.Keys, matches) || slices.ContainsFunc(part.Locks, matches) {
			return true, nil
		}
		at = part.next
	}
	return false, nil
}
