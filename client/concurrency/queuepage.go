package concurrency

import (
	"context"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/proto/slot"
)

// maxUnrelatedKeys bounds the keys that a page of queues reads although they belong to no listed queue.
const maxUnrelatedKeys = 10_000

// queueCursor is a position in the list of queues. The prefix of a queue can contain other queues, such as "{shop}/sales" between
// the dead letters and the timers of "shop". So the list cannot skip a whole prefix, and meets a queue once for each of its parts.
type queueCursor struct {
	From   []byte `json:"from"`   // the next key to read
	Listed []int  `json:"listed"` // the lengths of the prefixes of From that belong to listed queues
}

// advance moves the cursor to a later key.
func (c *queueCursor) advance(key string) {
	c.Listed = slices.DeleteFunc(c.Listed, func(n int) bool { return !strings.HasPrefix(key, string(c.From[:n])) })
	c.From = []byte(key)
}

// PageOption is an option for QueuePage.
type PageOption func(*queuePager)

// NamePrefix selects the queues whose names begin with a prefix. The prefix "{x}" also selects "x", which is the same name.
func NamePrefix(prefix string) PageOption { return func(p *queuePager) { p.namePrefix = prefix } }

// queuePager collects a page of queues.
type queuePager struct {
	namePrefix string
	limit      int
	readable   *client.Readable

	cursor        queueCursor
	names         []string
	unrelatedKeys int
}

// QueuePage is Queues for one page. token is empty, or the next of the previous page, which had the same options. next is empty on the
// last page. Other pages may have fewer names than limit, or none. Errors: client.ErrInvalid, and any error from client.Range.
func QueuePage(ctx context.Context, c *client.Client, limit int, token string, opts ...PageOption) (names []string, next string, err error) {
	p := queuePager{limit: limit}
	for _, opt := range opts {
		opt(&p)
	}
	p.cursor, err = parseQueueToken(token)
	if err != nil {
		return nil, "", err
	}
	p.readable, err = c.Internal().Readable(ctx)
	if err != nil || !p.readable.Overlaps(queue.Root) {
		return nil, "", err
	}

	// The keys of a name without a tag have it in braces.
	keyPrefixes := []string{queue.Root + p.namePrefix, queue.Root + "{" + p.namePrefix}
	slices.Sort(keyPrefixes)
	for _, keyPrefix := range keyPrefixes {
		if !p.readable.Overlaps(keyPrefix) { // a permission for a prefix of names usually covers only one of the two
			continue
		}
		more, err := p.add(ctx, keyPrefix)
		if err != nil {
			return nil, "", err
		}
		if more {
			return p.names, p.cursor.token(), nil
		}
	}
	return p.names, "", nil
}

// add adds the queues that have keys with a prefix, from the cursor on. It reports whether the page has ended first.
func (p *queuePager) add(ctx context.Context, keyPrefix string) (more bool, err error) {
	cursor, end := &p.cursor, string(slot.EndOfPrefix([]byte(keyPrefix)))
	if string(cursor.From) >= end {
		return false, nil
	}

	for kv, err := range p.readable.QueueParts(ctx, keyPrefix, string(cursor.From), p.limit-len(p.names)) {
		if err != nil {
			return false, err
		}
		cursor.advance(kv.Key)

		prefix, _, _, ok := queue.Split(kv.Key)
		// A producer may read only the queue's timers.
		isSelected := ok && p.readable.Covers(string(prefix)) && prefix.IsUnder(p.namePrefix)
		switch {
		case !isSelected && p.unrelatedKeys == maxUnrelatedKeys:
			return true, nil
		case !isSelected:
			p.unrelatedKeys++
		case slices.Contains(cursor.Listed, len(prefix)):
		case len(p.names) == p.limit:
			return true, nil
		default:
			p.names = append(p.names, prefix.Name())
			cursor.Listed = append(cursor.Listed, len(prefix))
		}
	}
	cursor.advance(end)
	return false, nil
}

func (c *queueCursor) token() string {
	data, _ := json.Marshal(c) // it cannot fail for these types
	return base64.RawURLEncoding.EncodeToString(data)
}

// parseQueueToken returns the position at which a page of queues starts.
func parseQueueToken(token string) (c queueCursor, err error) {
	if token == "" {
		return queueCursor{From: []byte(queue.Root)}, nil
	}
	data, err := base64.RawURLEncoding.DecodeString(token)
	if err == nil {
		err = json.Unmarshal(data, &c)
	}
	isOutside := func(n int) bool { return n < 0 || n > len(c.From) }
	if err != nil || !strings.HasPrefix(string(c.From), queue.Root) || slices.ContainsFunc(c.Listed, isOutside) {
		return c, fmt.Errorf("%w: %q is not the token of a page of queues", client.ErrInvalid, token)
	}
	return c, nil
}
