package concurrency

import (
	"context"
	"encoding/base64"
	"fmt"
	"strings"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/queue"
)

// QueuePage is Queues for one page. token is empty, or the next of the previous page. next is empty on the last page. Other pages
// may have fewer names than limit, or none. Errors: client.ErrInvalid, and any error from client.Range.
func QueuePage(ctx context.Context, c *client.Client, limit int, token string) (names []string, next string, err error) {
	from, err := parseQueueToken(token)
	if err != nil {
		return nil, "", err
	}
	readable, err := c.Readable(ctx)
	if err != nil || !readable.Overlaps(queue.Root) {
		return nil, "", err
	}

	// Each read finds one queue or one unrelated key. The subtraction avoids overflow with a large limit.
	for reads := 0; reads-maxUnrelated < limit; reads++ {
		key, err := readable.FirstKey(ctx, client.Prefix(queue.Root), client.IncludeReserved(), client.From(from))
		if err != nil || key == "" {
			return names, "", err
		}

		prefix, ok := queuePrefixOf(key)
		if !ok {
			from = key + "\x00"
			continue
		}

		// A producer may read only the queue's timers.
		if readable.Covers(prefix) {
			if len(names) == limit {
				break
			}
			names = append(names, queue.Prefix(prefix).Name())
		}
		from = prefix[:len(prefix)-1] + "0" // after all keys with the prefix
	}
	return names, base64.RawURLEncoding.EncodeToString([]byte(from)), nil
}

// parseQueueToken returns the key at which a page of queues starts.
func parseQueueToken(token string) (string, error) {
	if token == "" {
		return queue.Root, nil
	}
	from, err := base64.RawURLEncoding.DecodeString(token)
	if err != nil || !strings.HasPrefix(string(from), queue.Root) {
		return "", fmt.Errorf("%w: %q is not the token of a page of queues", client.ErrInvalid, token)
	}
	return string(from), nil
}
