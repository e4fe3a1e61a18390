package fsm

import (
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// clients send writes, retry them, acknowledge and settle them, while the network delivers late duplicates. They do not
// know which shard owns a slot. Settling a write returns its outcome, or makes sure that it is never executed.
type clients struct {
	members  []*client
	messages []message // messages that are being delivered
}

type client struct {
	id, seq       uint64
	knownRevision uint64 // the highest revision that the client has received
	openWrites    []*clientWrite
}

// acked returns the number up to which the client will not retry any request.
func (c *client) acked() uint64 {
	low := c.seq + 1
	for _, x := range c.openWrites {
		low = min(low, x.seq)
	}
	return low - 1
}

// clientWrite is a write of a client: a put of one key, or a deletion of all keys in a shard.
type clientWrite struct {
	client             *client
	seq, firstRevision uint64
	key                string // set for a put
	shard              int    // set for a deletion
	command            *logpb.Command
	executions         int // number of times that it was executed
	reportedVoid       bool
}

func (x *clientWrite) String() string { return fmt.Sprintf("%d of client %d", x.seq, x.client.id) }

type message struct {
	write  *clientWrite
	settle bool
	acked  uint64
}

func newClients(w *world) (c clients) {
	for i := range uint64(2) {
		c.members = append(c.members, &client{id: uint64(w.round)*2 + i + 1, knownRevision: w.currentRevision})
	}
	return c
}

func (c *clients) step(w *world) {
	cl := c.members[w.rng.IntN(len(c.members))]
	switch n := w.rng.IntN(10); {
	case n < 3 && len(cl.openWrites) < 2:
		cl.seq++
		x := &clientWrite{client: cl, seq: cl.seq, firstRevision: cl.knownRevision, key: w.keys[w.rng.IntN(len(w.keys))]}
		x.command = put(x.key, fmt.Sprintf("%d-%d", cl.id, cl.seq))
		if w.rng.IntN(6) == 0 {
			start, end := w.keyRange()
			x.key = ""
			x.shard = w.randomShard()
			x.command = delRange(start, end, 0)
			layout := w.clusterMap.layoutRevisions[x.shard]
			x.command.GetDeleteRange().Layout = &layout
		}
		cl.openWrites = append(cl.openWrites, x)
		c.messages = append(c.messages, message{write: x, acked: cl.acked()})

	case n < 5 && len(cl.openWrites) > 0:
		x := cl.openWrites[w.rng.IntN(len(cl.openWrites))]
		c.messages = append(c.messages, message{write: x, acked: cl.acked(), settle: w.rng.IntN(3) == 0})

	case len(c.messages) > 0:
		i := w.rng.IntN(len(c.messages))
		m := c.messages[i]
		if w.rng.IntN(4) > 0 {
			c.messages = slices.Delete(c.messages, i, i+1)
		} // else it arrives once more
		c.deliver(w, m, w.randomShard())
	}
}

// deliver executes a message, and in some cases delivers the response to its client.
func (c *clients) deliver(w *world, m message, shard int) {
	x := m.write
	if x.key == "" {
		shard = x.shard
	}

	var o Outcome
	if m.settle {
		key := x.key
		for s := 0; x.key == ""; s++ { // a deletion has no key: settle it with any key that its shard owns
			key = numberedKey(s)
			if w.shards[shard].store.OwnsSlot(slot.Of([]byte(key))) || s == 100 {
				break
			}
		}
		o = w.advanceShard(shard).applyCommand(settleCommand(x.client.id, x.seq, x.firstRevision, key))
	} else {
		g := attemptGroup(x.client.id, x.seq, x.firstRevision, x.command)
		g.Acked = m.acked
		o = w.advanceShard(shard).applyGroup(g)[0]
		c.recordOutcome(w, x, shard, o)
	}

	i := slices.Index(x.client.openWrites, x)
	if i < 0 || w.rng.IntN(5) == 0 {
		return // the response is late or lost
	}

	x.client.knownRevision = max(x.client.knownRevision, o.Revision)
	switch {
	case o.Code == OK && x.executions != 1:
		w.t.Errorf("write %v is said to be done, and was executed %d times", x, x.executions)
	case o.Code == AttemptVoid, o.Code == WrongShard && x.key == "" && !m.settle:
		x.reportedVoid = true
		if x.executions > 0 {
			w.t.Errorf("write %v is said to be void, and was executed", x)
		}
	case o.Code == WrongShard, o.Code == Blocked:
		return // the client will retry it
	}
	x.client.openWrites = slices.Delete(x.client.openWrites, i, i+1)
}

// recordOutcome records the outcome of a write in a shard.
func (c *clients) recordOutcome(w *world, x *clientWrite, shard int, o Outcome) {
	if o.Code != OK || o.Repeated {
		return
	}
	x.executions++
	if x.executions > 1 || x.reportedVoid {
		w.t.Errorf("write %v is executed %d times; void: %v", x, x.executions, x.reportedVoid)
	}
	if x.key == "" {
		w.recordDeletion(shard, o)
		return
	}
	w.recordWrite(x.key, keyChange{rev: o.Revision, value: string(x.command.GetPut().Value)})
}

// end delivers all remaining messages.
func (c *clients) end(w *world) {
	for _, m := range c.messages {
		c.deliver(w, m, 0)
		c.deliver(w, m, 1)
	}
}
