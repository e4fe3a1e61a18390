package twophase

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/level"
)

// A wave saves log entries, but takes a round trip longer than a round. So an anchor uses waves only in two cases:
//
//   - It is busy, both as an anchor and as a participant. Then there are rounds of other anchors to merge with.
//   - Its blind transactions conflict, which they do not if a sequencer orders them.
//
// It uses none while its own log entries take longer than a wave waits for a round, as they do in an overloaded cluster.
//
// All anchors try the shards in the same order, and so agree on a sequencer without talking to each other. If they disagree, waves
// are smaller and blind transactions conflict, but nothing is wrong. An anchor probes a sequencer before it sends it
// transactions, and gives it up as soon as it is slow.

const (
	// An anchor is busy for busyTime after it has had busyAttempts live attempts, and half as many intents.
	busyAttempts = 8
	busyTime     = 100 * time.Millisecond
	// orderedTime is how long blind transactions are ordered after one has conflicted.
	orderedTime = time.Second

	// maxWaveTries is the number of attempts after which a transaction that keeps conflicting leaves the waves, unless it is blind.
	maxWaveTries = 5
	// maxWaveTime ends all tries, so that the delays of a sequencer or a queue cannot add up.
	maxWaveTime = 100 * time.Millisecond

	// probeInterval is the time between two selections, while an anchor wants waves.
	probeInterval = time.Second
	// maxRoundTrip excludes a sequencer that is too slow or too far away. It gets probeTries, because this node may be the slow one.
	maxRoundTrip = 5 * time.Millisecond
	probeTries   = 3
	// maxLostTime is how long slow round trips may take in all, before an anchor gives up its sequencer. Quick requests earn back
	// half of their duration, so a sequencer may lose a third of the time.
	maxLostTime = 60 * time.Millisecond
	// avoidTime is how long an anchor avoids a sequencer that it has given up, which may pass a probe between two stalls.
	avoidTime = 2 * time.Second
	// reselectDelay lets the transactions that a sequencer has delayed finish, before the next one can delay them again.
	reselectDelay = waveTimeout
	// maxCandidates is the number of shards that an anchor tries.
	maxCandidates = 4
	// attemptsPerSequencer is the number of concurrent attempts in the cluster for which anchors use one more sequencer.
	attemptsPerSequencer = 1024
)

// sequencerSelection tracks whether an anchor wants waves, and from which sequencer.
type sequencerSelection struct {
	busyUntil     deadline
	orderedUntil  deadline
	wanted        chan struct{}
	givenUp       chan struct{}
	chosen        atomic.Pointer[chosenSequencer] // nil if none is known to respond
	avoidedUntil  sync.Map                        // a time.Time for each shard that was given up
	searchFailed  atomic.Bool                     // none was found, or the next search is delayed
	slowDecisions atomic.Int64                    // in a row; see noteDecision
	lostTime      time.Duration                   // see isTooSlow; only the sending goroutine uses it
}

type chosenSequencer struct {
	shard uint32
	order uint64
}

// deadline is a point in time that is safe for concurrent use. The zero value has passed.
type deadline struct{ at atomic.Pointer[time.Time] }

// extend moves the deadline to slightly more than d from now, so that most calls write nothing.
func (dl *deadline) extend(d time.Duration) {
	if at := dl.at.Load(); at == nil || time.Until(*at) < d {
		dl.at.Store(new(time.Now().Add(d + d/4)))
	}
}

func (dl *deadline) hasPassed() bool {
	at := dl.at.Load()
	return at == nil || time.Until(*at) <= 0
}

// noteBlindConflict makes the next blind transactions ordered.
func (w *waves) noteBlindConflict() { w.selection.orderedUntil.extend(orderedTime) }

// noteDecision records how long the anchor has taken to log decisions. A lazy one has also waited for a wave, which says nothing
// about the log.
func (w *waves) noteDecision(took time.Duration, lazy bool) {
	if took > maxRoundTime && !lazy {
		w.selection.slowDecisions.Add(1)
	} else {
		w.selection.slowDecisions.Store(0)
	}
}

// allowsTry reports whether a transaction that has conflicted may make a further attempt in a wave. Otherwise its client queues for
// a latch. That guarantees its turn, but costs entries of its own, and blocks the ordered transactions on these keys.
func (w *waves) allowsTry(blind bool) bool {
	return w.requestWaves(blind) && !w.selection.searchFailed.Load()
}

// chooseRoute returns the route for a batch.
func (w *waves) chooseRoute(blind bool) route {
	s := &w.selection
	limit := w.cfg.ShrinkLimits.Of(busyAttempts)
	if w.attempts.count() >= limit && w.cfg.Replica.Intents().Count() >= limit/2 {
		s.busyUntil.extend(busyTime)
	}

	switch chosen := s.chosen.Load(); {
	case !w.requestWaves(blind) || chosen == nil:
		return route{}
	case blind && !s.orderedUntil.hasPassed():
		return route{waves: w, order: chosen.order}
	}
	return route{waves: w}
}

// requestWaves reports whether a transaction should use waves. If so, it makes the anchor look for a sequencer.
func (w *waves) requestWaves(blind bool) bool {
	s := &w.selection
	isUseful := !s.busyUntil.hasPassed() || (blind && !s.orderedUntil.hasPassed())
	isLogSlow := s.slowDecisions.Load() >= maxSlowRounds
	if !isUseful || isLogSlow || w.cfg.Replica.FeatureLevel() < level.TxnWaves {
		return false
	}
	notify.Wake(s.wanted)
	return true
}

// isTooSlow records the round trip of a request, apart from the time for which the sequencer has held it. It reports whether the
// anchor should give up the sequencer. A round trip that is short compared with the wave only shows that the CPUs are busy.
func (s *sequencerSelection) isTooSlow(roundTrip, held time.Duration) bool {
	if roundTrip <= max(maxRoundTrip, held/3) {
		s.lostTime = max(0, s.lostTime-(roundTrip+held)/2)
		return false
	}

	s.lostTime += roundTrip
	if s.lostTime < maxLostTime {
		return false
	}
	s.lostTime = 0
	return true
}

// selectSequencers keeps the choice current while waves are wanted, until the leadership ends.
func (w *waves) selectSequencers() {
	s := &w.selection
	for w.ctx.Err() == nil {
		select {
		case <-s.wanted:
		default:
			s.chosen.Store(nil) // it would be out of date by the time that it is used
			select {
			case <-s.wanted:
			case <-w.ctx.Done():
				return
			}
		}

		previous := s.chosen.Load()
		found := w.findSequencer(previous)
		s.chosen.CompareAndSwap(previous, found) // unless a wave has changed it meanwhile
		s.searchFailed.Store(found == nil)
		if givenUp := w.monitorSequencer(); givenUp {
			s.searchFailed.Store(true)
			_ = notify.Pause(w.ctx, reselectDelay)
		}
	}
}

// monitorSequencer waits until the next selection is due, and probes the sequencer while the anchor sends no waves. An anchor may be
// idle only because its clients wait for the keys in another anchor's stalled wave. If it missed that stall, its own wave would
// delay the same clients during the next one.
func (w *waves) monitorSequencer() (givenUp bool) {
	s := &w.selection
	due := time.After(probeInterval)
	for {
		select {
		case <-time.After(maxRoundTime):
		case <-s.givenUp:
			return true
		case <-due:
			return false
		case <-w.ctx.Done():
			return false
		}

		chosen := s.chosen.Load()
		if chosen == nil || w.isSending() {
			continue
		}
		if _, err := w.probe(chosen.shard, maxRoundTime); err != nil {
			s.giveUp(chosen)
			due = nil // the next selection must wait for reselectDelay
		}
	}
}

// giveUp makes the anchor send its rounds directly, until it has found a sequencer again. It also drops one that was chosen
// during the failed wave, which could otherwise delay the same transactions again.
func (s *sequencerSelection) giveUp(chosen *chosenSequencer) {
	s.avoidedUntil.Store(chosen.shard, time.Now().Add(avoidTime))
	if s.chosen.Swap(nil) != nil {
		notify.Wake(s.givenUp)
	}
}

func (s *sequencerSelection) avoids(shard uint32) bool {
	value, _ := s.avoidedUntil.Load(shard)
	until, _ := value.(time.Time)
	return time.Now().Before(until)
}

// findSequencer returns the first candidate that responds quickly, or nil. current may be nil.
func (w *waves) findSequencer(current *chosenSequencer) *chosenSequencer {
	shards := w.cfg.Replica.Shards()
	first := w.firstCandidate(len(shards))
	for i := range min(len(shards), maxCandidates) {
		shard := shards[(first+i)%len(shards)]
		if w.selection.avoids(shard) {
			continue
		}
		if current != nil && current.shard == shard {
			return current // its waves show whether it is still fast
		}

		for range probeTries {
			reply, err := w.probe(shard, maxRoundTrip)
			if err == nil {
				return &chosenSequencer{shard: shard, order: reply.Order}
			}
		}
	}
	return nil
}

// firstCandidate spreads the anchors over more sequencers as the load grows, which it estimates from its own. Ordered transactions
// can share keys only under the same one.
func (w *waves) firstCandidate(shards int) int {
	if !w.selection.orderedUntil.hasPassed() {
		return 0
	}
	sequencers := 1 + w.attempts.count()*shards/attemptsPerSequencer
	return int(w.cfg.Shard) % sequencers
}
