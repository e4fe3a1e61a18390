package concurrency

import (
	"testing"

	"github.com/kvd-io/kvd/proto/queue"
)

// TestQueueOf: QueueOf finds the name of the queue from any key, whatever characters the name has.
func TestQueueOf(t *testing.T) {
	const place = "90334546b5d20000000000a0001"
	for _, name := range []string{"jobs", "jobs/resize", "a}b", "a{tag}/b", "größe", "/", "r/", "a}/p/9x", "a}/p/9/x", "{a}/p", "{a}/d/20", "a\nb"} {
		for _, part := range []string{queue.Waiting + place, queue.Timers + "1f", queue.Taken + "1f/" + place + ".2", queue.Dead + place} {
			if got, ok := QueueOf(QueuePrefix(name) + part); !ok || got != name {
				t.Errorf("a key of %q with %s: got %q", name, part, got)
			}
		}
	}
	for _, key := range []string{"queue/", "queue/jobs", "queue/{jobs}", "queue/{jobs}/x/1", "queue/{jobs}/r/5", "queue/jobs/r/" + place} {
		if got, ok := queuePrefixOf(key); ok {
			t.Errorf("the key %q was taken for one of the queue %q", key, got)
		}
	}
}
