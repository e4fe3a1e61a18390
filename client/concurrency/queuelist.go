package concurrency

import (
	"context"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/queue"
)

// Queues returns the names of up to limit non-empty queues in order, and whether there are more. Its cost does not depend
// on the number of messages. It omits the queues that the user may not read. It returns the same errors as client.Range.
func Queues(ctx context.Context, c *client.Client, limit int) (names []string, more bool, err error) {
	names, next, err := QueuePage(ctx, c, limit, "" /* token */)
	return names, next != "", err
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
