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

// keysPerQueueRead is how many keys QueuePage reads at a time, before it skips the rest of a queue's part.
const keysPerQueueRead = 32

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

// NamePrefix selects the queues whose names begin with a prefix.
func NamePrefix(prefix string) PageOption { return func(p *queuePager) { p.namePrefix = prefix } }

// queuePager collects a page of queues.
type queuePager struct {
	namePrefix string
	limit      int
	readable   *client.Readable

	cursor         queueCursor
	names          []string
	unrelatedReads int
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
	for string(cursor.From) < end {
		if p.unrelatedReads == maxUnrelated {
			return true, nil
		}
		keys, err := readQueueKeys(ctx, p.readable, keyPrefix, max(keyPrefix, string(cursor.From)))
		if err != nil {
			return false, err
		}

		for _, key := range keys {
			cursor.advance(key)
			prefix, _, _, ok := queue.Split(key)
			// A producer may read only the queue's timers.
			if !ok || slices.Contains(cursor.Listed, len(prefix)) || !p.readable.Covers(string(prefix)) {
				continue
			}
			if !strings.HasPrefix(prefix.Name(), p.namePrefix) {
				continue
			}
			if len(p.names) == p.limit {
				return true, nil
			}
			p.names = append(p.names, prefix.Name())
			cursor.Listed = append(cursor.Listed, len(prefix))
		}
		if len(keys) < keysPerQueueRead {
			cursor.advance(end)
			break
		}

		last := keys[len(keys)-1]
		from := last + "\x00"
		prefix, part, _, ok := queue.Split(last)
		if ok {
			from = prefix.AfterOwnKeys(part)
		}
		if !ok || !slices.Contains(cursor.Listed, len(prefix)) {
			p.unrelatedReads++
		}
		cursor.advance(from)
	}
	return false, nil
}

// readQueueKeys returns up to keysPerQueueRead keys with a prefix.
func readQueueKeys(ctx context.Context, readable *client.Readable, prefix, from string) (keys []string, err error) {
	opts := []client.RangeOption{
		client.Prefix(prefix), client.IncludeReserved(), client.From(from), client.KeysOnly(), client.Limit(keysPerQueueRead),
	}
	for kv, err := range readable.Range(ctx, opts...) {
		if err != nil {
			return nil, err
		}
		keys = append(keys, kv.Key)
		if len(keys) == keysPerQueueRead {
			break
		}
	}
	return keys, nil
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
