package consensus

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/hashicorp/raft"
)

// serveRetryPause is the backoff after a new leader fails to start serving.
const serveRetryPause = 100 * time.Millisecond

// followRaft begins and ends leaderships as Raft wins and loses them, and replaces a Raft object that is stuck, until
// ctx is done.
func (g *Group) followRaft(ctx context.Context) {
	defer g.setLeadership(nil)

	var retry <-chan time.Time
	for {
		select {
		case <-ctx.Done():
			return
		case <-g.raftStuck:
			g.replaceEngine()
		case <-g.raftStateChanged:
		case <-retry:
		}

		retry = nil
		g.setTimeouts()
		e := g.engine.Load()
		term := e.raft.CurrentTerm()
		g.endLostLeadership(e, term)
		l := g.leadership.Load()
		if !e.leads(term) {
			continue
		}
		if l != nil && l.Leads() {
			// Already serving.
			continue
		}

		err := g.beginLeadership(ctx, e, term)
		if errors.Is(err, raft.ErrLeadershipTransferInProgress) {
			g.onRejectedEntry()
		}
		if err != nil && ctx.Err() == nil && g.Leading() {
			g.logger.Warn("leader cannot serve yet", "term", term, "error", err)
			retry = time.After(serveRetryPause)
		}
	}
}

// setLeadership sets the current leadership, or clears it if l is nil.
func (g *Group) setLeadership(l *Leadership) {
	old := g.leadership.Swap(l)
	if old != nil {
		led := old.lastLedAt()
		g.lastLed.Store(&led)
		g.cfg.OnLeadershipEnd()
	}
	g.leadershipSignal.Notify()
}

// endLostLeadership ends the current leadership, unless e still leads in the same term.
func (g *Group) endLostLeadership(e *engine, term uint64) {
	l := g.leadership.Load()
	lost := l != nil && (l.engine != e || l.term != term || !e.leads(term))
	if lost {
		g.setLeadership(nil)
		g.logger.Info("leadership lost", "term", l.term)
	}
	g.cfg.OnLeadershipChange()
}

// beginLeadership prepares the replica to serve as the leader, and begins the leadership.
func (g *Group) beginLeadership(ctx context.Context, e *engine, term uint64) error {
	start := time.Now()
	// If Raft leads in this term both before and after, the barrier was appended in this term.
	if err := e.await(ctx, e.raft.Barrier(g.cfg.Timing.Election)); err != nil {
		return fmt.Errorf("apply a barrier: %w", err)
	}
	if !e.leads(term) {
		return raft.ErrLeadershipLost
	}

	l := &Leadership{
		group:  g,
		engine: e,
		term:   term,
		began:  time.Now(),
	}
	if err := g.cfg.OnLeadershipBegin(ctx, l, start); err != nil {
		return err
	}

	g.setLeadership(l)
	g.logger.Info("leadership acquired", "term", term)
	g.cfg.OnLeadershipChange()
	return nil
}

// WhileLeading calls f once per leadership, with a context that is canceled when the leadership ends, and waits for f to
// return. It runs until ctx is done.
func (g *Group) WhileLeading(ctx context.Context, f func(ctx context.Context, term uint64)) {
	for ctx.Err() == nil {
		changed := g.leadershipSignal.Wait()
		leadership := g.leadership.Load()
		if leadership == nil {
			select {
			case <-changed:
			case <-ctx.Done():
			}
			continue
		}

		leaderCtx, cancel := context.WithCancel(ctx)
		returned := make(chan struct{})
		go func() {
			defer close(returned)
			f(leaderCtx, leadership.term)
		}()

		for g.leadership.Load() == leadership && ctx.Err() == nil {
			select {
			case <-leadership.Done():
			case <-ctx.Done():
			}
		}
		cancel()
		<-returned
	}
}
