package keykind

import (
	"testing"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/queue"
)

// TestGrantArgsNameTheQueue: a denial suggests a permission on the queue itself, and not on another one with its tag.
func TestGrantArgsNameTheQueue(t *testing.T) {
	for _, name := range []string{"shop", "a/b", "{shop}mail", "{shop}/shipping", "eu/{shop}/mail/urgent"} {
		prefix := string(queue.PrefixOf(name))
		for grant, want := range map[string]string{
			prefix:                       "queue",
			prefix + queue.Taken + "3f/": "queue",
			"=" + prefix + queue.Timers:  "queue-push",
		} {
			if permission, target := GrantArgs(kvdpb.Grant_KIND_READ, grant); permission != want || target != name {
				t.Errorf("%s: got %s %s, want %s %s", grant, permission, target, want, name)
			}
		}
	}
}
