package shard

import (
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/shard/replica"
	"github.com/kvd-io/kvd/shard/transport"
	"github.com/kvd-io/kvd/shard/twophase"
	"github.com/kvd-io/kvd/store"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

const largeKeyDigits = 4050

// largeRevision is a set of keys of 4 KiB in shard 2 that one transaction deletes.
type largeRevision struct {
	*cluster
	tag       []byte
	keys      int
	deletedAt atomic.Uint64
}

// startWithKeys starts the cluster and writes the keys.
func (l *largeRevision) startWithKeys(replicas int, onStep func(TxnStep)) {
	inner := l.configure
	l.configure = func(cfg *Config) {
		inner(cfg)
		cfg.Replicas = replicas
		cfg.OnTxnStep = onStep
	}
	l.start()
	l.awaitReady()
	time.Sleep(10 * time.Second)
	l.tag = l.keyInShard(2, 0)

	var puts []*logpb.Write
	for i := range l.keys {
		puts = append(puts, l.putOf(i, largeKeyDigits))
	}
	for batch := range slices.Chunk(puts, 500) {
		l.execute(batch...)
	}
}

func (l *largeRevision) putOf(i, digits int) *logpb.Write {
	key := fmt.Appendf(nil, "{%s}%0*d", l.tag, digits, i)
	return &logpb.Write{Op: &logpb.Write_Put{Put: &logpb.Put{Key: key}}}
}

func (l *largeRevision) execute(writes ...*logpb.Write) (revision uint64) {
	txn := &logpb.Txn{Slot: proto.Uint32(uint32(slot.Of(l.tag))), Then: writes}
	return l.mustExecute(2, &logpb.Command{Op: &logpb.Command_Txn{Txn: txn}})
}

func (l *largeRevision) deleteKeys() {
	deletion := &logpb.DeleteRange{Start: []byte("{")}
	l.deletedAt.Store(l.execute(&logpb.Write{Op: &logpb.Write_DeleteRange{DeleteRange: deletion}}))
}

func (l *largeRevision) deleteBeforeHandOver(step TxnStep) {
	if step == twophase.StepBegun && l.deletedAt.Load() == 0 {
		l.deleteKeys()
	}
}

// checkMoved waits until shard 1 owns all slots, and checks that it has each deletion once.
func (l *largeRevision) checkMoved() {
	l.t.Helper()
	l.awaitAllSlotsInShard1()
	selectAll := func([]byte, bool) (want, prev bool) { return true, false }
	page, err := l.leader(1).Store().Changes(l.t.Context(), store.ChangesOptions{AfterRevision: l.deletedAt.Load() - 1, Select: selectAll})
	if len(page.Changes) != l.keys {
		l.t.Errorf("got %d deletions, %v, want %d", len(page.Changes), err, l.keys)
	}
}

// TestMoveLargeRevision: slots move although one revision has more changes than fit into a peer message, even if it is
// written just before the hand-over.
func TestMoveLargeRevision(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		l := &largeRevision{cluster: c, keys: 4200}
		l.startWithKeys(1, l.deleteBeforeHandOver)
		c.removeShard2()
		l.checkMoved()
	})
}

// TestFailoverWithinRevision: a move resumes within a revision after the leader of either shard has crashed.
func TestFailoverWithinRevision(t *testing.T) {
	for name, shard := range map[string]uint32{"target": 1, "source": 2} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T, c *cluster, net *memnet.Network) {
				l := &largeRevision{cluster: c, keys: 1100}
				l.startWithKeys(3, func(step TxnStep) {
					if step == replica.StepCopied {
						time.Sleep(50 * time.Millisecond) // lets the test see each cursor
					}
				})
				l.deleteKeys()
				c.removeShard2()
				c.waitUntil(time.Minute, func() error {
					cursor := new(peerpb.CopyRequest)
					for _, f := range c.leader(1).FSM().UnownedSlots() {
						if proto.Unmarshal(f.Cursor, cursor) == nil && cursor.Changes && len(cursor.Next) > 0 {
							return nil
						}
					}
					return fmt.Errorf("got cursor %v, want one within a revision", cursor)
				})

				c.crashMachine(net, c.leader(shard).Member().Node)
				l.checkMoved()
			})
		})
	}
}

// TestHandOverAtMessageLimit: the last changes of a move just fit into a peer message, so a log entry with all of them
// could not be replicated. The new owner keeps accepting writes.
func TestHandOverAtMessageLimit(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		l := &largeRevision{cluster: c, keys: 4117}
		l.startWithKeys(3, l.deleteBeforeHandOver)

		// Two more keys fill the message, except for its headers.
		const headerBytes = 75
		sample := &logpb.Version{Key: make([]byte, 1000), ModRevision: c.leader(2).Store().Revision(), Deleted: true}
		overhead := proto.Size(&peerpb.CopyReply{Versions: []*logpb.Version{sample}}) - len(sample.Key) + len("{}") + len(l.tag)
		free := transport.MaxFrameBytes - headerBytes - l.keys*(largeKeyDigits+overhead)
		l.execute(l.putOf(0, free/2-overhead), l.putOf(1, free/2-overhead))
		l.keys += 2

		key := c.keyInShard(1, 0)
		c.removeShard2()
		time.Sleep(5 * time.Second)
		c.put(1, key, nil)
		l.checkMoved()
	})
}
