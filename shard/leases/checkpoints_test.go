package leases

import (
	"context"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/shard/consensus"
)

// observedReplica counts the checkpoint commands of a lessor, and can delay them or lose their outcomes.
type observedReplica struct {
	Replica
	commands, bytes atomic.Int64
	delay           atomic.Int64 // before a command is applied, in nanoseconds
	loseOutcomes    atomic.Bool  // commands are applied, but return an error
	beforeLinearize func()       // called once
}

func (r *observedReplica) Propose(ctx context.Context, g *logpb.Group, above uint64) ([]fsm.Outcome, error) {
	if g.Commands[0].GetLease().GetCheckpoint() == nil {
		return r.Replica.Propose(ctx, g, above)
	}
	r.commands.Add(1)
	r.bytes.Add(int64(g.SizeVT()))
	time.Sleep(time.Duration(r.delay.Load()))
	outcomes, err := r.Replica.Propose(ctx, g, above)
	if r.loseOutcomes.Load() {
		return nil, consensus.ErrOutcomeUnknown
	}
	return outcomes, err
}

func (r *observedReplica) Linearize(ctx context.Context) error {
	if before := r.beforeLinearize; before != nil {
		r.beforeLinearize = nil
		before()
	}
	return r.Replica.Linearize(ctx)
}

// observe puts an observedReplica between shard 1 and its lessor.
func (s *shards) observe() *observedReplica {
	s.Shard(1).Depose()
	r := &observedReplica{Replica: s.Shard(1)}
	s.lessors[1].replica = r
	s.elect()
	return r
}

// elect gives shard 1 a new leader, as after a crash, and waits until its timers run.
func (s *shards) elect() {
	s.Shard(1).Elect()
	synctest.Wait()
}

// transfer gives shard 1 a new leader after a checkpoint, as in a planned transfer.
func (s *shards) transfer() {
	s.t.Helper()
	if err := s.lessors[1].Checkpoint(s.t.Context()); err != nil {
		s.t.Fatal(err)
	}
	s.elect()
}

// mustRenew renews a lease in shard 1.
func (s *shards) mustRenew(lease uint64) {
	s.t.Helper()
	if ttls, err := s.lessors[1].KeepAlive(s.t.Context(), []uint64{lease}); err != nil || ttls[0] <= 0 {
		s.t.Fatalf("renewal returned %v, %v, want the TTL", ttls, err)
	}
}

// wantLeft checks that a lease has at least the time want left, and at most `late` more.
func (s *shards) wantLeft(shard uint32, lease uint64, want, late time.Duration) {
	s.t.Helper()
	if got := s.lessors[shard].TimeLeft(lease); got < want || got > want+late {
		s.t.Errorf("the lease has %v left, want %v to %v", got, want, want+late)
	}
}

// TestTTLSurvivesLeaderChanges: a lease that is not renewed expires although its leader changes more often than its TTL.
// A planned transfer adds nothing to its life, and a crash at most a checkpoint interval and a tick.
func TestTTLSurvivesLeaderChanges(t *testing.T) {
	const ttl, changes, period = 3 * time.Minute, 6, 27 * time.Second
	for _, c := range []struct {
		name   string
		change func(*shards)
		late   time.Duration
	}{
		{"transfer", (*shards).transfer, 2 * time.Millisecond},
		{"crash", (*shards).elect, fastCheckpointInterval + checkpointTick},
	} {
		t.Run(c.name, func(t *testing.T) {
			withShards(t, func(t *testing.T, s *shards) {
				s.elect()
				lease := s.grant(ttl)
				for range changes {
					time.Sleep(period)
					c.change(s)
				}

				s.wantLeft(1, lease, ttl-changes*period, changes*c.late)
				time.Sleep(s.lessors[1].TimeLeft(lease) + 2*tickInterval)
				if s.countLive(lease) != 0 {
					t.Error("the lease outlives its remaining time")
				}
			})
		})
	}
}

// TestRenewalClearsCheckpoint: after an acknowledged renewal, the next leader gives the lease its full TTL, wherever
// the last checkpoint was at the time of the renewal.
func TestRenewalClearsCheckpoint(t *testing.T) {
	const ttl = time.Minute
	for name, prepare := range map[string]func(*shards, *observedReplica){
		"applied": func(*shards, *observedReplica) { time.Sleep(40 * time.Second) },
		"inherited": func(s *shards, _ *observedReplica) {
			time.Sleep(40 * time.Second)
			s.elect()
		},
		"timers not started": func(s *shards, _ *observedReplica) {
			time.Sleep(40 * time.Second)
			run := s.Shard(1).Run
			s.Shard(1).Run = func(ctx context.Context, term uint64) {
				time.Sleep(time.Second)
				run(ctx, term)
			}
			s.elect()
			s.wantLeft(1, s.Shard(1).Leases().All()[0].ID, 20*time.Second, fastCheckpointInterval)
		},
		"in flight": func(_ *shards, r *observedReplica) {
			r.delay.Store(int64(2 * time.Second))
			time.Sleep(fastCheckpointInterval + time.Second)
		},
		"outcome unknown": func(_ *shards, r *observedReplica) {
			r.loseOutcomes.Store(true)
			time.Sleep(40 * time.Second)
			time.AfterFunc(time.Second, func() { r.loseOutcomes.Store(false) })
		},
		"written by another leader": func(s *shards, r *observedReplica) {
			r.beforeLinearize = func() { // the renewal has reached the timers of a term that then ends
				s.elect()
				time.Sleep(40 * time.Second)
				s.elect()
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			withShards(t, func(t *testing.T, s *shards) {
				r := s.observe()
				lease := s.grant(ttl)
				prepare(s, r)

				s.mustRenew(lease)
				for range 2 { // also after the commands in flight have ended
					if info, _ := s.Shard(1).Leases().Get(lease); info.ElapsedMs != 0 {
						t.Errorf("after a renewal, the log says that %d ms of the TTL have elapsed", info.ElapsedMs)
					}
					time.Sleep(3 * time.Second)
				}

				s.elect()
				s.wantLeft(1, lease, ttl, 0)
				time.Sleep(time.Second) // wait for the delayed start of the timers
			})
		})
	}
}

// TestOutdatedCheckpointHasNoEffect: a checkpoint that reaches the log in a later term, or after the lease was in another
// shard, must not shorten the lease.
func TestOutdatedCheckpointHasNoEffect(t *testing.T) {
	for name, between := range map[string]func(*shards, uint64){
		"term": func(s *shards, _ uint64) { s.elect() },
		"layout": func(s *shards, lease uint64) {
			s.StartMove(s.t, 1, 2, slot.OfLease(lease)).Finish()
			s.StartMove(s.t, 2, 1, slot.OfLease(lease)).Finish()
		},
	} {
		t.Run(name, func(t *testing.T) {
			withShards(t, func(t *testing.T, s *shards) {
				lease := s.grant(time.Minute)
				_, layout := s.Shard(1).Slots()
				late := &logpb.LeaseCheckpoint{Term: 1, Layout: layout, ClockMs: 50_000, Set: []*logpb.LeaseElapsed{{Lease: lease, ElapsedMs: 50_000}}}

				between(s, lease)
				if _, err := s.Shard(1).Propose(t.Context(), leaseCommand(&logpb.LeaseOp{Op: &logpb.LeaseOp_Checkpoint{Checkpoint: late}}), 0); err != nil {
					t.Fatal(err)
				}
				s.elect()
				s.wantLeft(1, lease, time.Minute, 0)
			})
		})
	}
}

// TestCheckpointMovesWithSlot: a lease keeps its remaining time in a shard whose lease clock is far ahead, continues to
// age there, and can be renewed there.
func TestCheckpointMovesWithSlot(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		const ttl, late = 2 * time.Minute, fastCheckpointInterval + checkpointTick
		s.Shard(2).Depose()
		s.Shard(2).Leases().AdvanceClock(1 << 30)
		s.Shard(2).Elect()
		s.elect()
		lease := s.grant(ttl)

		time.Sleep(40 * time.Second)
		s.StartMove(t, 1, 2, slot.OfLease(lease)).Finish()
		s.wantLeft(2, lease, 80*time.Second, late)
		time.Sleep(50 * time.Second)
		s.Shard(2).Elect()
		synctest.Wait()
		s.wantLeft(2, lease, 30*time.Second, 2*late)

		s.StartMove(t, 2, 1, slot.OfLease(lease)).Finish()
		s.mustRenew(lease)
		s.elect()
		s.wantLeft(1, lease, ttl, 0)
	})
}

// TestLeasesWithoutLogWrites: short leases, and sessions that are renewed in time, write nothing.
func TestLeasesWithoutLogWrites(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		r := s.observe()
		short := s.grant(minCheckpointTTL - time.Second)
		for range 3 {
			time.Sleep(50 * time.Second)
			s.transfer()
			s.mustRenew(short)
		}

		session := s.grant(time.Minute)
		for range 10 {
			s.mustRenew(session)
			time.Sleep(20 * time.Second)
		}
		if n := r.commands.Load(); n != 0 {
			t.Errorf("got %d checkpoint commands, want none", n)
		}
	})
}

// TestManyLongLeases: each lease is logged once, in batches. After that, the size of a checkpoint does not depend on the
// number of leases, not even under a new leader. Without long leases, the checkpoints stop.
func TestManyLongLeases(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		const leases = 2*maxLeasesPerCheckpoint + 1
		r := s.observe()
		first := s.grant(time.Hour)
		for range leases - 1 {
			s.mustExecute(1, leaseCommand(&logpb.LeaseOp{Op: &logpb.LeaseOp_Grant{
				Grant: &logpb.LeaseGrant{Slot: uint32(slot.OfLease(first)), TtlMs: uint64(time.Hour.Milliseconds())},
			}}).Commands[0])
		}

		time.Sleep(slowCheckpointInterval + checkpointTick + time.Second)
		if n := r.commands.Swap(0); n != 3 {
			t.Errorf("got %d commands for %d leases, want 3", n, leases)
		}

		r.bytes.Store(0)
		s.transfer()
		time.Sleep(10*slowCheckpointInterval + time.Second)
		if n, size := r.commands.Load(), r.bytes.Load(); n != 11 || size > 11*32 {
			t.Errorf("got %d commands with %d bytes in ten intervals and a transfer, want 11 small ones", n, size)
		}

		time.Sleep(time.Hour)
		r.commands.Store(0)
		time.Sleep(time.Hour)
		if n := r.commands.Load(); n != 0 {
			t.Errorf("got %d commands after all leases have expired, want none", n)
		}
	})
}

// TestSlowClearDoesNotDelayShortLeases: while the log is slow, a request confirms its short leases, but not the one
// whose checkpoint is still in the log. A retry confirms that one.
func TestSlowClearDoesNotDelayShortLeases(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		r := s.observe()
		long := s.grant(time.Minute)
		time.Sleep(22 * time.Second)
		short, began := s.grant(2*time.Second), time.Now()
		r.delay.Store(int64(10 * time.Second))
		ttls, err := s.lessors[1].KeepAlive(t.Context(), []uint64{short, long})
		if err != nil || ttls[0] != 2*time.Second || ttls[1] != Unconfirmed {
			t.Errorf("got %v, %v, want 2s and Unconfirmed", ttls, err)
		}
		if took := time.Since(began); took > maxSharedClearWait {
			t.Errorf("the renewal took %v, want at most %v", took, maxSharedClearWait)
		}
		s.mustRenew(long)
		s.elect()
		s.wantLeft(1, long, time.Minute, 0)
	})
}

// TestNoLeaseExpiresEarly renews leases at random times, while leaders change and checkpoints are slow or lose their
// outcomes. Each lease must live for its TTL after the start of its last acknowledged renewal.
func TestNoLeaseExpiresEarly(t *testing.T) {
	const ttl = time.Minute
	for seed := range uint64(3) {
		withShards(t, func(t *testing.T, s *shards) {
			r, end := s.observe(), time.Now().Add(10*time.Minute)
			var clients sync.WaitGroup
			for i := range uint64(20) {
				rng := rand.New(rand.NewPCG(seed, i))
				renewed := time.Now()
				lease := s.grant(ttl)
				clients.Go(func() {
					for time.Now().Before(end) {
						time.Sleep(time.Duration(rng.Int64N(int64(ttl * 9 / 10))))
						sent := time.Now()
						ttls, err := s.lessors[1].KeepAlive(t.Context(), []uint64{lease})
						switch {
						case err != nil:
						case ttls[0] > 0:
							renewed = sent
						default:
							if lived := time.Since(renewed); lived < ttl {
								t.Errorf("seed %d: a lease expired within %v of its renewal, want at least %v", seed, lived, ttl)
							}
							return
						}
					}
				})
			}

			for rng := rand.New(rand.NewPCG(seed, 99)); time.Now().Before(end); {
				time.Sleep(time.Duration(rng.Int64N(int64(20 * time.Second))))
				r.delay.Store(rng.Int64N(int64(3 * time.Second)))
				r.loseOutcomes.Store(rng.IntN(8) == 0)
				if rng.IntN(2) == 0 {
					_ = s.lessors[1].Checkpoint(t.Context()) // fails while outcomes are lost
				}
				if rng.IntN(2) == 0 {
					s.elect()
				}
			}

			r.loseOutcomes.Store(false)
			clients.Wait()
		})
	}
}
