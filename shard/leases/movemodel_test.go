package leases

import (
	"math/rand/v2"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// holder is a client with a lease that holds, or waits for, a lock in the lease's owner slot.
type holder struct {
	name      string
	lease     uint64
	leaseEnds time.Time // time until which the client can rely on the lease
	token     uint64
}

// history runs random steps with clients, two shards, and slots that move between them, each with one lock.
type history struct {
	*shards
	rng       *rand.Rand
	names     [][]byte
	holders   []*holder
	keys      [][]byte
	moveSteps []func() // remaining steps of the current move
	abort     func()
}

const modelTTL = 2 * time.Second

// owner returns the shard that owns a slot, or 0 during a move.
func (h *history) owner(s uint16) uint32 {
	for shard := range h.lessors {
		if owned, _ := h.Shard(shard).Slots(); owned.Has(s) {
			return shard
		}
	}
	return 0
}

// addClient adds a client, which requests a lock and attaches a key to its lease.
func (h *history) addClient() {
	name := h.names[h.rng.IntN(len(h.names))]
	home := slot.Of(name)
	shard := h.owner(home)
	if shard == 0 {
		return
	}

	c := &holder{name: string(name), leaseEnds: time.Now().Add(modelTTL)}
	c.lease = h.mustExecute(shard, leaseCommand(&logpb.LeaseOp{Op: &logpb.LeaseOp_Grant{
		Grant: &logpb.LeaseGrant{Slot: uint32(home), TtlMs: uint64(modelTTL / time.Millisecond)},
	}}).Commands[0]).Lease
	outcomes, err := h.Shard(shard).Propose(h.t.Context(), &logpb.Group{Commands: []*logpb.Command{{Op: &logpb.Command_Lock{Lock: &logpb.LockOp{
		Name: name, Op: &logpb.LockOp_Acquire{Acquire: &logpb.LockAcquire{Lease: c.lease, DelayMs: h.rng.Uint64N(2) * 500}},
	}}}}}, 0)
	if err != nil || outcomes[0].Token == 0 {
		h.t.Fatal(outcomes, err)
	}
	c.token = outcomes[0].Token
	h.holders = append(h.holders, c)

	key := h.keys[h.rng.IntN(len(h.keys))]
	if keyShard := h.owner(slot.Of(key)); keyShard != 0 && h.lessors[keyShard].EnsureAttachment(h.t.Context(), c.lease, slot.Of(key)) == nil {
		_, _ = h.Shard(keyShard).Propose(h.t.Context(), &logpb.Group{Commands: []*logpb.Command{
			{Op: &logpb.Command_Put{Put: &logpb.Put{Key: key, Value: []byte("x"), Lease: c.lease}}},
		}}, 0) // rejected while the lease's owner slot moves
	}
}

// continueMove takes the next step of the current move, or begins a new one.
func (h *history) continueMove() {
	if len(h.moveSteps) > 0 {
		h.moveSteps[0]()
		h.moveSteps = h.moveSteps[1:]
		return
	}
	movedSlot := slot.Of(append(h.names, h.keys...)[h.rng.IntN(len(h.names)+len(h.keys))])
	from := h.owner(movedSlot)
	move := h.StartMove(h.t, from, 3-from, movedSlot)
	h.moveSteps = []func(){move.Commit, move.DropFromOld, move.PublishMap}
	h.abort = move.Abort
	if h.rng.IntN(3) == 0 {
		h.moveSteps = []func(){move.Abort}
	}
}

// electLeader gives a shard a new leader. Only the leader that has begun a move can decide it.
func (h *history) electLeader() {
	if len(h.moveSteps) == 3 {
		h.moveSteps = []func(){h.abort}
	}
	h.Shard(1 + h.rng.Uint32N(2)).Elect()
}

// expectConsistent fails the test if a lease has ended too early, or if two clients hold the same lock.
func (h *history) expectConsistent() {
	h.t.Helper()
	held := make(map[string]*holder)
	for _, c := range h.holders {
		if !time.Now().Before(c.leaseEnds) {
			continue
		}
		if h.countLive(c.lease) == 0 {
			h.t.Fatalf("lease %x has ended %v early", c.lease, time.Until(c.leaseEnds))
		}

		shard := h.owner(slot.OfLease(c.lease))
		if shard == 0 {
			continue
		}
		holds, waits := h.Shard(shard).Locks().TicketStatus(c.name, c.token)
		if !holds && !waits {
			h.t.Fatalf("ticket %d of lock %q is lost", c.token, c.name)
		}
		if other := held[c.name]; holds && other != nil {
			h.t.Fatalf("lock %q is held with %d and %d", c.name, other.token, c.token)
		}
		if holds {
			held[c.name] = c
		}
	}
}

// TestRandomSlotMoves: while slots move and leaders change, no lease ends early, no ticket is lost, and no lock has two
// holders. In the end, no lease or key is left.
func TestRandomSlotMoves(t *testing.T) {
	rng := seeded.Rand(t)
	for range 20 {
		withShards(t, func(t *testing.T, s *shards) {
			h := &history{shards: s, rng: rng}
			for i := range 3 {
				h.names = append(h.names, s.KeyOnShard(uint32(1+i%2), i))
				h.keys = append(h.keys, s.KeyOnShard(uint32(1+i%2), 10+i))
			}

			for range 200 {
				switch n := rng.IntN(20); {
				case n < 3:
					h.addClient()
				case n < 7:
					h.continueMove()
				case n == 7:
					h.electLeader()
				case len(h.holders) > 0 && n < 16:
					c, sent := h.holders[rng.IntN(len(h.holders))], time.Now()
					if ttl, hasOwner := s.renew(c.lease); hasOwner && ttl > 0 {
						c.leaseEnds = sent.Add(ttl)
					} else if hasOwner && sent.Before(c.leaseEnds) {
						t.Fatalf("lease %x is rejected %v early", c.lease, c.leaseEnds.Sub(sent))
					}
				default:
					time.Sleep(time.Duration(rng.IntN(700)) * time.Millisecond)
				}
				h.expectConsistent()
			}

			for len(h.moveSteps) > 0 {
				h.continueMove()
			}
			time.Sleep(10 * modelTTL)
			for shard := range s.lessors {
				if r := s.Shard(shard); r.Leases().Len() > 0 || r.Locks().Len() > 0 {
					t.Errorf("shard %d has %d leases and %d tickets for ever", shard, r.Leases().Len(), r.Locks().Len())
				}
			}
			for _, key := range h.keys {
				if s.Shard(h.owner(slot.Of(key))).Get(t, key) != "" {
					t.Errorf("key %q has outlived its lease", key)
				}
			}
		})
	}
}
