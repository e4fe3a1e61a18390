package twophase

import (
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/proto/revision"
	"github.com/kvd-io/kvd/shard/consensus"
)

// remoteLock is a lock on shard 2.
type remoteLock struct {
	*shards
	t     *testing.T
	fence *logpb.Fence
}

func (s *shards) acquireRemoteLock(t *testing.T) remoteLock {
	synctest.Wait() // until the resolver runs, it drops aborts, and the participant has to query the anchor
	l := remoteLock{shards: s, t: t, fence: &logpb.Fence{Name: s.KeyOnShard(2, 9)}}
	l.fence.Token = l.execute(&logpb.LockOp{Op: &logpb.LockOp_Acquire{Acquire: &logpb.LockAcquire{TtlMs: 60_000}}}).Token
	return l
}

func (l remoteLock) execute(op *logpb.LockOp) fsm.Outcome {
	op.Name = l.fence.Name
	outcomes, err := l.Shard(2).Propose(l.t.Context(), &logpb.Group{Commands: []*logpb.Command{{Op: &logpb.Command_Lock{Lock: op}}}}, 0)
	if err != nil {
		l.t.Error(err)
		return fsm.Outcome{}
	}
	return outcomes[0]
}

func (l remoteLock) release() fsm.Code {
	return l.execute(&logpb.LockOp{Op: &logpb.LockOp_Release{Release: &logpb.LockRelease{Token: l.fence.Token}}}).Code
}

// createKeys creates keys of shard 1 under the lock. Each has its own sequence number.
func (l remoteLock) createKeys(keys ...int) GroupResult {
	return l.coordinators[1].ExecuteFenced(l.t.Context(), []FencedGroup{l.creation(keys...)})[0]
}

func (l remoteLock) creation(keys ...int) FencedGroup {
	g := &logpb.Group{ClientId: 1, FirstRev: l.Shard(1).Clock().Now()}
	for _, i := range keys {
		put := &logpb.Put{Key: l.KeyOnShard(1, i%10), Value: []byte("x"), IfRevision: new(uint64)}
		g.Commands = append(g.Commands, &logpb.Command{Seq: uint64(i + 1), Op: &logpb.Command_Put{Put: put}})
	}
	return FencedGroup{Group: g, Remote: map[uint32][]*logpb.Fence{2: {l.fence}}}
}

func expectCodes(t *testing.T, res GroupResult, want ...fsm.Code) {
	t.Helper()
	var got []fsm.Code
	for _, out := range res.Outcomes {
		got = append(got, out.Code)
	}
	if !slices.Equal(got, want) {
		t.Errorf("got %v and error %v, want %v", got, res.Err, want)
	}
}

// TestFencedWritesShareOneCheck: each write has its own outcome. The lock cannot be released during the writes, and can be afterward.
func TestFencedWritesShareOneCheck(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		l := s.acquireRemoteLock(t)
		s.onStep = func(_ uint32, step string) {
			if step != StepDecide {
				return
			}
			if n := len(s.Shard(2).Intents().All()); n != 1 {
				t.Errorf("the lock's shard has %d intents, want 1", n)
			}
			if got := l.release(); got != fsm.Blocked {
				t.Errorf("a release during the writes got %v, want Blocked", got)
			}
		}
		expectCodes(t, l.createKeys(0, 10, 1), fsm.OK, fsm.ConditionFailed, fsm.OK)

		synctest.Wait() // for the resolve
		if got := l.release(); got != fsm.OK {
			t.Errorf("a release after the writes got %v, want OK", got)
		}
		if n := len(s.Shard(1).Intents().Decisions()); n != 0 {
			t.Errorf("the anchor has stored %d decisions, want none", n)
		}
	})
}

// TestLostLockSparesOtherGroups: groups under different locks share an attempt, but not its failure.
func TestLostLockSparesOtherGroups(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		held := s.acquireRemoteLock(t)
		lost := held
		lost.fence = &logpb.Fence{Name: s.KeyOnShard(2, 8), Token: 1}
		results := s.coordinators[1].ExecuteFenced(t.Context(), []FencedGroup{lost.creation(0), held.creation(1)})
		expectCodes(t, results[0], fsm.Fenced)
		expectCodes(t, results[1], fsm.OK)
	})
}

// TestFencedRetryKeepsOutcome: after the lock is lost, a retry of an executed write still succeeds, and only the new one is fenced.
func TestFencedRetryKeepsOutcome(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		l := s.acquireRemoteLock(t)
		expectCodes(t, l.createKeys(0), fsm.OK)
		synctest.Wait()
		l.release()
		expectCodes(t, l.createKeys(0, 1), fsm.OK, fsm.Fenced)
	})
}

// TestFencedRetryWithoutLockShard: a retry gets its recorded outcome even while the lock's shard is down.
func TestFencedRetryWithoutLockShard(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		groups := []FencedGroup{s.acquireRemoteLock(t).creation(0, 1)}
		expectCodes(t, s.coordinators[1].ExecuteFenced(t.Context(), groups)[0], fsm.OK, fsm.OK)
		clock := s.Shard(1).Clock()
		clock.ObserveIssued(clock.Now() + revision.FromDuration(time.Second)) // the client's attempt times out
		s.Shard(2).Serve = func(ctx context.Context, _ *peerpb.ShardRequest) (*peerpb.ShardReply, error) {
			<-ctx.Done()
			return nil, ctx.Err()
		}

		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		expectCodes(t, s.coordinators[1].ExecuteFenced(ctx, groups)[0], fsm.OK, fsm.OK)
	})
}

// TestFencedWriteInLaterTerm: a write whose leader is reelected after the check is rejected, because the lock is gone by then.
func TestFencedWriteInLaterTerm(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		l := s.acquireRemoteLock(t)
		var once atomic.Bool
		s.onStep = func(_ uint32, step string) {
			if step != StepDecide || once.Swap(true) {
				return
			}
			s.Shard(1).Elect()
			time.Sleep(time.Second)
			if got := l.release(); got != fsm.OK {
				t.Errorf("a release after the failover got %v, want OK", got)
			}
		}
		if res := l.createKeys(0); res.Err == nil {
			t.Errorf("got %+v after the release, want an error", res.Outcomes)
		}
		if got := s.Shard(1).Get(t, s.KeyOnShard(1, 0)); got != "" {
			t.Errorf("the key is %q, want none", got)
		}
	})
}

// TestUnknownFencedWriteKeepsLock: the lock stays held for as long as the write may commit.
func TestUnknownFencedWriteKeepsLock(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		l := s.acquireRemoteLock(t)
		s.Shard(1).LoseOutcome()
		if res := l.createKeys(0); !errors.Is(res.Err, consensus.ErrOutcomeUnknown) {
			t.Errorf("got %v, want ErrOutcomeUnknown", res.Err)
		}
		time.Sleep(time.Second)
		if got := l.release(); got != fsm.Blocked {
			t.Errorf("a release in the write's term got %v, want Blocked", got)
		}

		s.Shard(1).Elect()
		time.Sleep(time.Second)
		if got := l.release(); got != fsm.OK {
			t.Errorf("a release in the next term got %v, want OK", got)
		}
	})
}
