package twophase

import (
	"context"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/backoff"
	"github.com/kvd-io/kvd/internal/stack"
	"github.com/kvd-io/kvd/proto/peerpb"
)

// A sequencer is the common coordinator of busy anchors; waves.go has their side. It runs one wave at a time:
//
//  1. gather waits for the requests of the anchors that took part in the previous wave, if that was large.
//  2. mergeRounds makes one round for each participant, and sendRounds sends them.
//  3. assignRevisions hands out the commit revisions of ordered transactions, and each anchor gets its replies.
//
// Any shard's leader can be a sequencer. It decides nothing and logs nothing, so no transaction is in doubt if it fails: the anchors
// send their rounds themselves. They do the same for a participant that does not respond in time.

const (
	// maxGatherTime limits how long a wave waits for an anchor, and maxRoundTime how long it waits for a participant.
	maxGatherTime = 10 * time.Millisecond
	maxRoundTime  = 50 * time.Millisecond
	// A participant is slow if it takes twice as long as half of the others plus medianMargin, or four times as long as the fastest
	// plus fastestMargin. The wave goes on without it only after another lateMargin, because a busy CPU also causes such delays.
	medianMargin  = time.Millisecond
	fastestMargin = 5 * time.Millisecond
	lateMargin    = 10 * time.Millisecond
	// It is also slow if a round spends most of its time in transit, and more than maxTransitTime. Its anchors may be closer to it.
	maxTransitTime = 2 * maxRoundTrip
	// maxSlowRounds is the number of slow rounds in a row after which waves leave a participant out.
	maxSlowRounds = 3
	// largeWavePrepares is the size from which a wave is likely to be followed by another.
	largeWavePrepares = 6
	// maxMergedRoundBytes limits the prepares in a participant's round to about one log entry.
	maxMergedRoundBytes = 256 << 10
)

// exclusionBackoff is how long waves leave a slow participant out.
var exclusionBackoff = backoff.Policy{Min: 100 * time.Millisecond, Max: 2 * time.Second}

// sequencer belongs to one leadership. Only its goroutine uses the fields after requests.
type sequencer struct {
	cfg      *Config
	order    uint64
	stopped  <-chan struct{}
	requests chan *waveCall

	rounds       sync.WaitGroup
	lastRevision uint64          // the highest that it has assigned
	expected     map[uint32]bool // anchors that are going to send another request
	lastWaveTime time.Duration
	slow         map[uint32]*slowParticipant
}

// waveCall is an anchor's request.
type waveCall struct {
	req   *peerpb.WaveRequest
	reply *peerpb.WaveReply
	done  chan struct{} // closed when the reply is complete
}

// slowParticipant is a participant whose last round was slow.
type slowParticipant struct {
	rounds        int // in a row
	exclusion     time.Duration
	excludedUntil time.Time
}

// mergedRound is a participant's round in a wave.
type mergedRound struct {
	shard   uint32
	req     *peerpb.RoundRequest
	sources []roundSource
}

// roundSource is one of the rounds in an anchor's request.
type roundSource struct {
	call  *waveCall
	index int
}

// serveWave adds an anchor's rounds to the next wave, and waits for it.
func (t *Txns) serveWave(ctx context.Context, req *peerpb.WaveRequest) (*peerpb.WaveReply, error) {
	s := t.sequencer.Load()
	switch {
	case s == nil:
		return nil, t.cfg.Replica.NotLeader()
	case len(req.Rounds) != len(req.Participants) || slices.Contains(req.Rounds, nil):
		return nil, errMalformedWave
	case req.Probe:
		return &peerpb.WaveReply{Order: s.order}, nil
	}

	start := time.Now()
	call := &waveCall{req: req, done: make(chan struct{})}
	for requests := s.requests; ; requests = nil {
		select {
		case requests <- call:
		case <-call.done:
			call.reply.HeldNs = int64(time.Since(start))
			return call.reply, nil
		case <-s.stopped:
			return nil, t.cfg.Replica.NotLeader()
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		}
	}
}

// runSequencer runs waves until ctx, the leadership context, is done.
func (t *Txns) runSequencer(ctx context.Context) {
	s := &sequencer{
		cfg:      &t.cfg,
		order:    rand.Uint64() | 1, // never 0
		stopped:  ctx.Done(),
		requests: make(chan *waveCall),
		expected: make(map[uint32]bool),
		slow:     make(map[uint32]*slowParticipant),
	}
	t.sequencer.Store(s)
	defer t.sequencer.CompareAndSwap(s, nil)
	defer s.rounds.Wait()

	for ctx.Err() == nil {
		calls := s.gather(ctx)
		start := time.Now()
		maxRevision := s.sendRounds(ctx, s.mergeRounds(calls))
		s.lastWaveTime = time.Since(start)

		s.assignRevisions(calls, maxRevision)
		s.respond(calls)
	}
}

// respond completes the calls. After a large wave it expects another one, which the anchors' decisions can join. After a small one
// that is unlikely, and waiting would only keep keys locked.
func (s *sequencer) respond(calls []*waveCall) {
	total := 0
	for _, call := range calls {
		total += call.prepares()
	}

	isLarge := total >= s.cfg.ShrinkLimits.Of(largeWavePrepares)
	for _, call := range calls {
		if isLarge && call.prepares() > 0 {
			call.reply.ExpectsRequest = true
			s.expected[call.req.Anchor] = true
		}
		close(call.done)
	}
}

func (c *waveCall) prepares() (count int) {
	for _, round := range c.req.Rounds {
		count += len(round.PrepareLatches)
	}
	return count
}

// gather returns the requests for the next wave. It waits for the expected anchors for as long as the last wave took.
func (s *sequencer) gather(ctx context.Context) (calls []*waveCall) {
	timer := time.NewTimer(min(s.lastWaveTime, maxGatherTime))
	defer timer.Stop()
	add := func(call *waveCall) {
		calls = append(calls, call)
		delete(s.expected, call.req.Anchor)
	}

	for len(calls) == 0 || len(s.expected) > 0 {
		select {
		case call := <-s.requests:
			add(call)
		case <-timer.C:
			clear(s.expected)
		case <-ctx.Done():
			return nil
		}
	}

	for {
		select {
		case call := <-s.requests:
			add(call)
		default:
			return calls
		}
	}
}

// mergeRounds returns a round for each participant. Rounds that it leaves out remain unanswered.
func (s *sequencer) mergeRounds(calls []*waveCall) (merged []*mergedRound) {
	now := time.Now()
	byShard := make(map[uint32]*mergedRound)
	for _, call := range calls {
		call.reply = &peerpb.WaveReply{
			Order:    s.order,
			Rounds:   slices.Repeat([]*peerpb.RoundReply{{}}, len(call.req.Rounds)),
			Answered: make([]bool, len(call.req.Rounds)),
		}

		for i, round := range call.req.Rounds {
			shard := call.req.Participants[i]
			if p := s.slow[shard]; p != nil && now.Before(p.excludedUntil) {
				continue
			}

			m := byShard[shard]
			if m == nil {
				m = &mergedRound{shard: shard, req: &peerpb.RoundRequest{Resolve: new(peerpb.ResolveRequest)}}
				byShard[shard] = m
				merged = append(merged, m)
			}
			m.add(roundSource{call, i}, round)
		}
	}
	return merged
}

// add adds an anchor's round, if it fits.
func (m *mergedRound) add(source roundSource, round *peerpb.RoundRequest) {
	if len(m.req.Prepares)+len(round.Prepares) > maxMergedRoundBytes {
		return
	}
	m.sources = append(m.sources, source)
	m.req.Prepares = append(m.req.Prepares, round.Prepares...)
	m.req.PrepareLatches = append(m.req.PrepareLatches, round.PrepareLatches...)
	m.req.Resolve.Resolves = append(m.req.Resolve.Resolves, round.Resolve.GetResolves()...)
	m.req.Resolve.ClientLatches = append(m.req.Resolve.ClientLatches, round.Resolve.GetClientLatches()...)
}

// sendRounds sends the rounds, and adds the replies that arrive in time to the anchors' replies. It returns the highest revision
// at which these have prepared a part.
func (s *sequencer) sendRounds(ctx context.Context, rounds []*mergedRound) (maxRevision uint64) {
	type response struct {
		round *mergedRound
		reply *peerpb.RoundReply
		err   error
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	start := time.Now()
	responses := make(chan response, len(rounds))
	for _, round := range rounds {
		s.rounds.Go(func() {
			stack.Grow()
			reply, err := callRound(ctx, s.cfg.Replica, round.shard, round.req)
			responses <- response{round, reply, err}
		})
	}

	late := time.AfterFunc(maxRoundTime, cancel)
	defer late.Stop()
	slowAfter := maxRoundTime
	logged, expected := 0, len(rounds)
	for range rounds {
		resp := <-responses
		took := time.Since(start)
		served := time.Duration(resp.reply.GetServedNs())
		isFar := took-served > max(maxTransitTime, served)
		s.recordSpeed(resp.round.shard, resp.err == nil && took <= slowAfter && !isFar)
		if resp.err == nil {
			maxRevision = max(maxRevision, resp.round.distribute(resp.reply.Prepares))
		}

		// A round without a log entry is much faster than a healthy participant can be with one.
		if resp.err != nil || !resp.round.tookEntry(resp.reply) {
			expected--
			continue
		}
		logged++
		if logged == 1 {
			slowAfter = min(slowAfter, 4*took+fastestMargin)
		}
		if 2*logged >= expected {
			slowAfter = min(slowAfter, 2*took+medianMargin)
		}
		late.Reset(min(slowAfter+lateMargin, maxRoundTime) - took)
	}
	return maxRevision
}

// tookEntry reports whether the participant has logged a part of the round. It does not if there are no resolves, and latches block
// all prepares.
func (m *mergedRound) tookEntry(reply *peerpb.RoundReply) bool {
	isLogged := func(p *peerpb.PrepareReply) bool { return p.Revision != 0 }
	return len(m.req.Resolve.Resolves) > 0 || slices.ContainsFunc(reply.Prepares, isLogged)
}

// distribute passes a participant's replies to the anchors, and returns their highest revision. Without replies, it has declined
// the prepares, but executed the resolves.
func (m *mergedRound) distribute(replies []*peerpb.PrepareReply) (maxRevision uint64) {
	for _, reply := range replies {
		maxRevision = max(maxRevision, reply.Revision)
	}

	for _, source := range m.sources {
		count := min(len(source.call.req.Rounds[source.index].PrepareLatches), len(replies))
		source.call.reply.Answered[source.index] = true
		source.call.reply.Rounds[source.index] = &peerpb.RoundReply{Prepares: replies[:count]}
		replies = replies[count:]
	}
	return maxRevision
}

// recordSpeed excludes a participant from waves for a while if it is slow repeatedly, so that it delays only its own transactions.
func (s *sequencer) recordSpeed(shard uint32, inTime bool) {
	if inTime {
		delete(s.slow, shard)
		return
	}

	p := s.slow[shard]
	if p == nil {
		p = &slowParticipant{exclusion: exclusionBackoff.Min}
		s.slow[shard] = p
	}
	p.rounds++
	if p.rounds >= maxSlowRounds {
		p.excludedUntil = time.Now().Add(p.exclusion)
		p.exclusion = exclusionBackoff.Next(p.exclusion)
	}
}

// assignRevisions hands out commit revisions above all earlier ones, and above the prepares of this wave. An ordered transaction
// takes effect at this moment, at which all its parts are prepared (see fsm/ordered.go).
func (s *sequencer) assignRevisions(calls []*waveCall, maxPrepareRevision uint64) {
	s.lastRevision = max(s.lastRevision, maxPrepareRevision)
	for _, call := range calls {
		call.reply.FirstRevision = s.lastRevision + 1
		s.lastRevision += uint64(call.req.Revisions)
	}
}
