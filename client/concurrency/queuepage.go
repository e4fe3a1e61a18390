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

// QueuePage is Queues for one page. token is empty, or the next of the previous page. next is empty on the last page. Other pages
// may have fewer names than limit, or none. Errors: client.ErrInvalid, and any error from client.Range.
func QueuePage(ctx context.Context, c *client.Client, limit int, token string) (names []string, next string, err error) {
	cursor, err := parseQueueToken(token)
	if err != nil {
		return nil, "", err
	}
	readable, err := c.Internal().Readable(ctx)
	if err != nil || !readable.Overlaps(queue.Root) {
		return nil, "", err
	}

	for unrelatedReads := 0; unrelatedReads < maxUnrelated; {
		keys, err := readQueueKeys(ctx, readable, string(cursor.From))
		if err != nil {
			return nil, "", err
		}

		for _, key := range keys {
			cursor.advance(key)
			prefix, _, _, ok := queue.Split(key)
			// A producer may read only the queue's timers.
			if !ok || slices.Contains(cursor.Listed, len(prefix)) || !readable.Covers(string(prefix)) {
				continue
			}
			if len(names) == limit {
				return names, cursor.token(), nil
			}
			names = append(names, prefix.Name())
			cursor.Listed = append(cursor.Listed, len(prefix))
		}
		if len(keys) < keysPerQueueRead {
			return names, "", nil
		}

		last := keys[len(keys)-1]
		from := last + "\x00"
		prefix, part, _, ok := queue.Split(last)
		if ok {
			_, from = prefix.Range(part)
		}
		if !ok || !slices.Contains(cursor.Listed, len(prefix)) {
			unrelatedReads++
		}
		cursor.advance(from)
	}
	return names, cursor.token(), nil
}

// readQueueKeys returns up to keysPerQueueRead keys under queue.Root.
func readQueueKeys(ctx context.Context, readable *client.Readable, from string) (keys []string, err error) {
	opts := []client.RangeOption{
		client.Prefix(queue.Root), client.IncludeReserved(), client.From(from), client.KeysOnly(), client.Limit(keysPerQueueRead),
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
