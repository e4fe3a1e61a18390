package access

import (
	"slices"
	"testing"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/queue"
)

// nestedQueues have prefixes that contain each other, or that look like the parts and buckets of another.
var nestedQueues = []string{
	"shop", "{shop}/payroll", "{shop}/payroll/eu", "{shop}/", "{shop}/a", "{shop}/r", "{shop}/t", "{shop}/p", "{shop}/d", "{shop}/u",
	"{shop}/p/7f", "{shop}/p/" + queue.Delayed + "0", "{shop}/t/" + queue.Delayed, "shop}/r/x", "{shop}s", "a/{shop}", "}odd",
}

// keysOfQueue returns a key of each kind, including one that no release has.
func keysOfQueue(name string) []string {
	p, position := queue.PrefixOf(name), queue.Position(0, 1, 1)
	return []string{
		p.Key(queue.Waiting, position), p.Key(queue.Dead, position), p.Key(queue.Timers, ""), p.Key(queue.Timers, "7f"),
		p.TakenKey("7f-" + position + ".1"), p.TakenKey("d-" + position + ".1"), p.TakenKey(queue.Delayed + "0-" + position + ".0"),
		p.Key(queue.Timers, queue.Delayed+"0"), p.LocationKey("job"), p.NameKey(position), p.Key(queue.Reasons, position), p.Key("x/", "future"),
	}
}

func userWithQueue(name string, permissions ...string) *User {
	var grants []*kvdpb.Grant
	for _, permission := range permissions {
		grants = append(grants, kvdpb.QueueGrants(permission, name)...)
	}
	return &User{permissions: compilePermissions(grants, false /* readOnly */)}
}

// The permissions for a queue cover all of its keys, and no key or part of any other queue.
func TestQueueGrantsCoverOneQueue(t *testing.T) {
	kinds := []kvdpb.Grant_Kind{kvdpb.Grant_KIND_READ, kvdpb.Grant_KIND_WRITE, kvdpb.Grant_KIND_CREATE}
	for _, name := range nestedQueues {
		worker, producer := userWithQueue(name, "queue"), userWithQueue(name, "queue-push", "queue-delay")
		for _, key := range keysOfQueue(name) {
			if !worker.MayAccess(kvdpb.Grant_KIND_WRITE, []byte(key)) {
				t.Errorf("queue %s does not cover its key %s", name, key)
			}
		}
		if !producer.MayAccessQueuePart(kvdpb.Grant_KIND_CREATE, queue.PrefixOf(name), queue.Waiting) {
			t.Errorf("queue-push %s does not allow pushes", name)
		}

		for _, other := range nestedQueues {
			opens := func(u *User, kind kvdpb.Grant_Kind) bool {
				return u.MayAccessQueuePart(kind, queue.PrefixOf(other), queue.Waiting) ||
					slices.ContainsFunc(keysOfQueue(other), func(key string) bool { return u.MayAccess(kind, []byte(key)) })
			}
			for _, kind := range kinds {
				if other != name && (opens(worker, kind) || opens(producer, kind)) {
					t.Errorf("a permission for %s lets its user %s the queue %s", name, kind.DisplayName(), other)
				}
			}
		}
	}
}

// Grants that are not for a queue still cover every key with their prefix.
func TestWiderGrantsCoverNestedQueues(t *testing.T) {
	for _, prefix := range []string{"", "queue/", "queue/{shop}"} {
		u := &User{permissions: compilePermissions([]*kvdpb.Grant{{Kind: kvdpb.Grant_KIND_READ, Prefix: []byte(prefix)}}, false /* readOnly */)}
		if !u.MayAccessRange(kvdpb.Grant_KIND_READ, []byte("queue/{shop}/"), []byte("queue/{shop}0")) {
			t.Errorf("read %q does not cover the queues with the tag shop", prefix)
		}
	}
}
