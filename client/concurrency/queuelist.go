package concurrency

import (
	"context"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/queue"
)

// maxUnrelated bounds how many keys Queues skips because they begin with queue/, but belong to no queue.
const maxUnrelated = 100

// Queues returns the names of up to limit non-empty queues in order, and whether there are more. Its cost does not depend
// on the number of messages. It omits the queues that the user may not read. It returns the same errors as client.Range.
func Queues(ctx context.Context, c *client.Client, limit int) (names []string, more bool, err error) {
	readable, err := c.Readable(ctx)
	if err != nil || !readable.Overlaps(queue.Root) {
		return nil, false, err
	}

	from := queue.Root
	// Each read finds one queue or one unrelated key. The subtraction avoids overflow with a large limit.
	for reads := 0; reads-maxUnrelated < limit; reads++ {
		key, err := readable.FirstKey(ctx, client.Prefix(queue.Root), client.IncludeReserved(), client.From(from))
		if err != nil || key == "" {
			return names, false, err
		}

		prefix, ok := queuePrefixOf(key)
		if !ok {
			from = key + "\x00"
			continue
		}

		from = prefix[:len(prefix)-1] + "0" // after all keys with the prefix

		// A producer may read only the queue's timers.
		if !readable.Covers(prefix) {
			continue
		}
		if len(names) == limit {
			return names, true, nil
		}
		names = append(names, queue.Prefix(prefix).Name())
	}
	return names, true, nil
}

// queuePrefixOf returns the prefix of the queue to which a key belongs.
func queuePrefixOf(key string) (prefix string, ok bool) {
	p, _, _, ok := queue.Split(key)
	if !ok {
		return "", false
	}
	return string(p), true
}

// QueueOf returns the name of the queue to which a key belongs.
func QueueOf(key string) (name string, ok bool) {
	prefix, ok := queuePrefixOf(key)
	return queue.Prefix(prefix).Name(), ok
}
