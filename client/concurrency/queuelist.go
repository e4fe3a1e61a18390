package concurrency

import (
	"context"
	"regexp"
	"strings"

	"github.com/kvd-io/kvd/client"
)

const queuesPrefix = "queue/"

// maxUnrelated bounds how many keys Queues skips because they begin with queue/, but belong to no queue.
const maxUnrelated = 100

// Queues returns the names of up to limit non-empty queues in order, and whether there are more. Its cost does not depend
// on the number of messages. It returns the same errors as client.Range.
func Queues(ctx context.Context, c *client.Client, limit int) (names []string, more bool, err error) {
	from := queuesPrefix
	// Each read finds one queue or one unrelated key. The subtraction avoids overflow with a large limit.
	for reads := 0; reads-maxUnrelated < limit; reads++ {
		page, err := c.RangePage(ctx, client.Prefix(queuesPrefix), client.From(from), client.Limit(1), client.KeysOnly())
		if err != nil || len(page.KVs) == 0 {
			return names, false, err
		}

		prefix, ok := queuePrefixOf(page.KVs[0].Key)
		if !ok {
			from = page.KVs[0].Key + "\x00"
			continue
		}

		if len(names) == limit {
			return names, true, nil
		}
		names = append(names, queueNameFromPrefix(prefix))
		from = prefix[:len(prefix)-1] + "0" // after all keys with the prefix
	}
	return names, true, nil
}

// queueKey matches the keys of queues. The first group is the prefix of the queue, whose name may contain '/'.
var queueKey = regexp.MustCompile(`(?s)^(queue/.*\}.*/)(?:[rd]/[0-9][0-9a-f]{26}|t/[0-9a-f]+|p/[0-9a-f]+/[0-9][0-9a-f]{26}\.[0-9]+)$`)

// queuePrefixOf returns the prefix of the queue to which a key belongs.
func queuePrefixOf(key string) (prefix string, ok bool) {
	parts := queueKey.FindStringSubmatch(key)
	if parts == nil {
		return "", false
	}
	return parts[1], true
}

// QueueOf returns the name of the queue to which a key belongs.
func QueueOf(key string) (name string, ok bool) {
	prefix, ok := queuePrefixOf(key)
	return queueNameFromPrefix(prefix), ok
}

// queueNameFromPrefix returns the name of the queue with a prefix.
func queueNameFromPrefix(prefix string) string {
	name := strings.TrimSuffix(strings.TrimPrefix(prefix, queuesPrefix), "/")
	if inner := strings.TrimSuffix(strings.TrimPrefix(name, "{"), "}"); QueuePrefix(inner) == prefix {
		return inner
	}
	return name
}
