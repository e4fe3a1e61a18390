package etcd

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"sync"

	"github.com/kvd-io/kvd/client"
)

// maxRemainingCounts bounds the cache in remainingCounts. Its entries have a fixed size, so it stays below 256 KiB and is
// not charged to the memory budget.
const maxRemainingCounts = 1000

// keyRange is a range of keys at a revision.
type keyRange struct {
	from, to string
	revision uint64
}

// rangeDigest identifies a keyRange without retaining its keys. It must resist collisions, because all users share the cache.
type rangeDigest [sha256.Size]byte

func (r keyRange) digest() rangeDigest {
	b := binary.AppendUvarint(nil, r.revision)
	b = binary.AppendUvarint(b, uint64(len(r.from)))
	b = append(b, r.from...)
	b = append(b, r.to...)
	return sha256.Sum256(b)
}

// remainingCounts caches the number of keys that follow each page of a paginated list, so that the list is counted once
// rather than once per page.
//
// Each etcd range response reports the total count, regardless of its limit. For 1,000 keys in pages of 100, the first page
// counts the 900 keys after it, and caches that number under the range that the client will request next. The second page
// finds it, and caches 800. Entries never become stale, because each is for a fixed revision.
type remainingCounts struct {
	mu             sync.Mutex // guards counts and insertionOrder
	counts         map[rangeDigest]uint64
	insertionOrder []rangeDigest // the oldest first
}

// countAfterPage returns how many keys follow a page. fromPage is the range from the start of the page on, n the number of
// keys in the page, and next the first key after it.
func (c *remainingCounts) countAfterPage(
	ctx context.Context, cl *client.Client, fromPage keyRange, n uint64, next string,
) (uint64, error) {
	afterPage := keyRange{from: next, to: fromPage.to, revision: fromPage.revision}.digest()
	if count, ok := c.get(fromPage.digest()); ok {
		c.put(afterPage, count-n)
		return count - n, nil
	}
	if count, ok := c.get(afterPage); ok {
		return count, nil
	}

	res, err := cl.Count(ctx, client.From(next), client.To(fromPage.to), client.AtRevision(fromPage.revision))
	if err == nil {
		c.put(afterPage, res.Count)
	}
	return res.Count, err
}

func (c *remainingCounts) get(r rangeDigest) (uint64, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	n, ok := c.counts[r]
	return n, ok
}

func (c *remainingCounts) put(r rangeDigest, n uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.counts == nil {
		c.counts = make(map[rangeDigest]uint64)
	}
	if _, ok := c.counts[r]; !ok {
		// Evict the oldest entry if the cache is full.
		if len(c.insertionOrder) == maxRemainingCounts {
			delete(c.counts, c.insertionOrder[0])
			c.insertionOrder = c.insertionOrder[1:]
		}
		c.insertionOrder = append(c.insertionOrder, r)
	}
	c.counts[r] = n
}
