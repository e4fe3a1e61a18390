package transport

import (
	"bytes"
	"testing"
	"time"

	"github.com/hashicorp/raft"
)

// TestLogReplacedDuringRead: a leader is deposed, and its log is replaced with entries of an older term, while it reads a
// batch for a follower that is still in its term. All replicas apply the same commands.
func TestLogReplacedDuringRead(t *testing.T) {
	inVirtualTime(t, 5, 1, func(t *testing.T, m memoryNetwork, c *cluster) {
		first := c.leader(1)
		others := c.others(first.name)
		deposed, follower := c.nodes[others[0]], others[1]
		propose := func(nd *node, commands ...string) {
			for _, command := range commands {
				nd.groups[1].raft.Load().Apply([]byte(command), time.Second)
			}
			time.Sleep(10 * time.Millisecond)
		}
		elect := func(nd *node) {
			if err := nd.groups[1].peers.Campaign(time.Second); err != nil {
				t.Fatal(err)
			}
			eventually(t, "the election", func() bool { return nd.groups[1].raft.Load().State() == raft.Leader })
		}
		time.Sleep(time.Second)

		// Two successive leaders each store three entries that no other node receives. The second begins with a no-op.
		reject := func(*raft.AppendEntriesRequest) (int, error) { return 0, ErrNoSpace }
		for _, nd := range c.nodes {
			nd.groups[1].checkEntrySpace.Store(&reject)
		}
		propose(first, "a", "b", "c")
		elect(deposed)
		last, resume := first.groups[1].raft.Load().LastIndex(), make(chan struct{})
		pause := func(index uint64) {
			if index == last {
				<-resume
			}
		}
		deposed.groups[1].beforeRead.Store(&pause)
		propose(deposed, "x", "y")
		time.Sleep(time.Second)
		deposed.groups[1].beforeRead.Store(nil)

		// The first leader is reelected without the follower, and commits its entries.
		m.Partition([]string{first.name}, []string{follower})
		for _, nd := range c.nodes {
			nd.groups[1].checkEntrySpace.Store(nil)
		}
		elect(first)
		time.Sleep(100 * time.Millisecond)
		close(resume)
		time.Sleep(100 * time.Millisecond)
		m.Heal()

		time.Sleep(30 * time.Second)
		for name, nd := range c.nodes {
			journal := nd.groups[1].fsm
			journal.mu.Lock()
			got := string(bytes.Join(journal.entries, nil))
			journal.mu.Unlock()
			if got != "abc" {
				t.Errorf("%s has applied %q, want %q", name, got, "abc")
			}
		}
	})
}
