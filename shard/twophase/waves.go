package twophase

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/invariant"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/shard/latch"
)

// Rounds form per pair of shards, and nothing aligns them, so under load each shard writes many small entries. Busy anchors
// therefore send their rounds through a common coordinator, the sequencer, which merges them into waves. A wave causes one entry on
// each shard. It holds the prepares of this wave, the decisions for the previous one, and the resolves for the one before:
//
//	wave          1           2           3           4
//	T1, T2 ...    Prepare     Decide      Resolve     Forget
//	T3, T4 ...                Prepare     Decide      Resolve
//
// An anchor has one request in flight, with all the prepares and resolves that were waiting. After a large wave, its decisions are
// lazy until the reply to the next request, so that they join the round that this wave sends to the anchor's own shard.
//
// The sequencer only relays. Each transaction is still decided by a shard that has one of its keys, so it does not depend on any
// other shard. If the sequencer does not respond within waveTimeout, the anchor sends the same prepares directly.

const (
	// waveTimeout is enough for the wave in progress and the next one.
	waveTimeout = 2*(maxGatherTime+maxRoundTime) + 30*time.Millisecond
	// maxWaveBytes limits the prepares in an anchor's request. For each participant, maxSharedRoundBytes applies too.
	maxWaveBytes = 256 << 10
)

var errMalformedWave = errors.New("wave does not have one round for each participant")

// waves is the anchor's side of waves, during one leadership.
type waves struct {
	*Txns
	ctx       context.Context //nolint:containedctx // the leadership
	newBatch  chan struct{}
	selection sequencerSelection
	lastReply *peerpb.WaveReply // only for assertions, in the sending goroutine
	repliedAt time.Time         // of the last wave; only in the sending goroutine

	mu          sync.Mutex // guards what follows
	batches     []*waveBatch
	bytes       map[uint32]int           // of the batches, by participant
	resolutions map[uint32][]*resolution // by participant; only while sending
	sending     bool                     // another request is going to follow
}

// waveBatch holds the prepares of a batch.
type waveBatch struct {
	order        uint64 // see route
	participants []uint32
	calls        []*prepareCall // one for each participant
	result       chan waveResult
}

// waveResult is what a wave has achieved for a batch. The zero value means nothing.
type waveResult struct {
	replies       [][]*peerpb.PrepareReply // by participant; empty if it has declined, or may not have responded
	order         uint64                   // of the sequencer that has replied
	firstRevision uint64                   // the commit revision of the first attempt, if they are ordered
	nextEnded     <-chan struct{}          // closed when the next wave has ended; nil if none is expected
}

// route is how a batch reaches its participants. The zero value stands for rounds of the anchor itself.
type route struct {
	waves *waves
	order uint64 // the sequencer that orders the attempts, or 0 if they exclude others from their keys
}

func (r route) isOrdered() bool { return r.order != 0 }

// prepare sends the calls of a batch in the next wave.
func (r route) prepare(ctx context.Context, participants []uint32, calls []*prepareCall) waveResult {
	w := r.waves
	batch := &waveBatch{order: r.order, participants: participants, calls: calls, result: make(chan waveResult, 1)}
	if !w.add(batch) {
		return waveResult{}
	}

	via := viaWave
	if r.isOrdered() {
		via = viaOrdered
	}
	w.metrics.countPrepares(via, len(calls)*batch.attempts())
	endTrace := w.cfg.Replica.TracePrepare(ctx)
	defer endTrace()

	// As in awaitSharedRound, leave time for an individual attempt.
	ctx, cancel := latch.WithEarlierDeadline(ctx)
	defer cancel()
	select {
	case result := <-batch.result:
		return result
	case <-ctx.Done():
	case <-w.ctx.Done():
	}
	return waveResult{}
}

func (b *waveBatch) attempts() int { return len(b.calls[0].clientLatches) }

// add queues a batch if it fits. Like a shared round, a wave counts toward no user's share, so it accepts only what a light user may
// send. A batch that does not fit sends its own rounds, within its user's share.
func (w *waves) add(batch *waveBatch) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	total := 0
	for _, bytes := range w.bytes {
		total += bytes
	}
	for i, shard := range batch.participants {
		bytes := len(batch.calls[i].group)
		total += bytes
		if w.bytes[shard]+bytes > maxSharedRoundBytes || total > maxWaveBytes {
			return false
		}
	}

	for i, shard := range batch.participants {
		w.bytes[shard] += len(batch.calls[i].group)
	}
	w.batches = append(w.batches, batch)
	w.sending = true
	notify.Wake(w.newBatch)
	return true
}

func (w *waves) isSending() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.sending
}

// enqueue is resolver.enqueue, but uses the next wave if there is one.
func (w *waves) enqueue(participants []uint32, resolutions []*resolution) {
	v := w.resolver
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.ctx != w.ctx {
		return // the next leader resends all decisions
	}
	resolutions = v.track(len(participants), resolutions)

	w.mu.Lock()
	defer w.mu.Unlock()
	for _, shard := range participants {
		fits := len(w.resolutions[shard])+len(resolutions) <= w.cfg.ShrinkLimits.Of(resolveBatch)
		if w.sending && fits {
			w.resolutions[shard] = append(w.resolutions[shard], resolutions...)
		} else {
			v.addToQueue(shard, resolutions)
		}
	}
}

// runWaves sends this anchor's requests to the sequencer until ctx, the leadership context, is done.
func (t *Txns) runWaves(ctx context.Context) {
	w := &waves{
		Txns:        t,
		ctx:         ctx,
		newBatch:    make(chan struct{}, 1),
		bytes:       make(map[uint32]int),
		resolutions: make(map[uint32][]*resolution),
	}
	w.selection.wanted = make(chan struct{}, 1)
	w.selection.givenUp = make(chan struct{}, 1)
	t.waves.Store(w)
	defer t.waves.CompareAndSwap(w, nil)

	var selecting sync.WaitGroup
	defer selecting.Wait()
	selecting.Go(w.selectSequencers)

	for {
		select {
		case <-w.newBatch:
			w.sendWhileBusy()
		case <-ctx.Done():
			return
		}
	}
}

// sendWhileBusy sends requests while there are prepares, or the sequencer expects one.
func (w *waves) sendWhileBusy() {
	ended := make(chan struct{})
	for isExpected := false; ; {
		w.mu.Lock()
		batches, resolutions := w.batches, w.resolutions
		w.batches = nil
		w.resolutions = make(map[uint32][]*resolution)
		clear(w.bytes)
		sending := (len(batches) > 0 || isExpected) && w.ctx.Err() == nil
		w.sending = sending
		w.mu.Unlock()

		if !sending {
			close(ended)
			w.sendDirectly(resolutions)
			return
		}

		req := newWaveRequest(w.resolver, batches, resolutions)
		reply := w.send(req, len(resolutions) > 0)
		close(ended)
		ended = make(chan struct{})
		w.finish(req, reply, batches, resolutions, ended)
		isExpected = reply.GetExpectsRequest()
	}
}

// newWaveRequest returns a request with a round for each participant.
func newWaveRequest(v *resolver, batches []*waveBatch, resolutions map[uint32][]*resolution) *peerpb.WaveRequest {
	req := &peerpb.WaveRequest{Anchor: v.cfg.Shard}
	rounds := make(map[uint32]*peerpb.RoundRequest)
	for shard, list := range resolutions {
		rounds[shard] = &peerpb.RoundRequest{Resolve: v.resolveRequest(list)}
	}
	for _, batch := range batches {
		for i, shard := range batch.participants {
			if rounds[shard] == nil {
				rounds[shard] = new(peerpb.RoundRequest)
			}
			batch.calls[i].addTo(rounds[shard])
		}
		if batch.order != 0 {
			req.Revisions += uint32(batch.attempts())
		}
	}

	req.Participants = slices.Sorted(maps.Keys(rounds))
	for _, shard := range req.Participants {
		req.Rounds = append(req.Rounds, rounds[shard])
	}
	return req
}

// send returns the sequencer's reply, or nil if there is none in time.
func (w *waves) send(req *peerpb.WaveRequest, hasResolves bool) *peerpb.WaveReply {
	chosen := w.selection.chosen.Load()
	if chosen == nil {
		return nil
	}
	if hasResolves {
		w.cfg.OnStep(StepSendDecision)
	}

	var reply *peerpb.WaveReply
	err := w.probeIfIdle(chosen.shard)
	start := time.Now()
	if err == nil {
		reply, err = w.callSequencer(chosen.shard, req, waveTimeout)
	}
	if err != nil {
		w.cfg.Logger.Debug("transaction sequencer does not respond", "sequencer", chosen.shard, "error", err)
		w.selection.giveUp(chosen)
		return nil
	}
	w.repliedAt = time.Now()

	if invariant.Enabled {
		isSameSequencer := reply.Order == w.lastReply.GetOrder()
		invariant.Check(!isSameSequencer || reply.FirstRevision >= w.lastReply.FirstRevision, "T9: a sequencer's revisions increase")
		w.lastReply = reply
	}

	// If the sequencer has reached none of the participants, the time that it has waited for them is lost too.
	var held time.Duration
	if len(req.Rounds) == 0 || slices.Contains(reply.Answered, true) {
		held = time.Duration(reply.HeldNs)
	}

	switch {
	case w.selection.isTooSlow(time.Since(start)-held, held):
		w.selection.giveUp(chosen)
	case reply.Order != chosen.order:
		w.selection.chosen.CompareAndSwap(chosen, &chosenSequencer{shard: chosen.shard, order: reply.Order})
	}
	return reply
}

// probeIfIdle detects a failed sequencer sooner than a wave does. Otherwise anchors would wait for it one after the other, and so
// would a transaction that needs the keys of their transactions.
func (w *waves) probeIfIdle(shard uint32) (err error) {
	if time.Since(w.repliedAt) > maxRoundTime {
		_, err = w.probe(shard, maxRoundTime)
	}
	return err
}

// probe sends a request that a sequencer answers at once.
func (w *waves) probe(shard uint32, timeout time.Duration) (*peerpb.WaveReply, error) {
	return w.callSequencer(shard, &peerpb.WaveRequest{Anchor: w.cfg.Shard, Probe: true}, timeout)
}

// callSequencer sends a request to the leader of a shard, and checks that the reply matches it.
func (w *waves) callSequencer(shard uint32, req *peerpb.WaveRequest, timeout time.Duration) (*peerpb.WaveReply, error) {
	ctx, cancel := context.WithTimeout(w.ctx, timeout)
	defer cancel()
	response, err := w.cfg.Replica.Call(ctx, shard, &peerpb.ShardRequest{Op: &peerpb.ShardRequest_Wave{Wave: req}})
	if err != nil {
		return nil, err
	}

	reply := response.GetWave()
	if reply.GetOrder() == 0 || len(reply.Rounds) != len(req.Rounds) || len(reply.Answered) != len(req.Rounds) {
		return nil, ErrUnexpectedResponse
	}
	for i, round := range reply.Rounds {
		if n := len(round.GetPrepares()); n != 0 && n != len(req.Rounds[i].PrepareLatches) {
			return nil, ErrUnexpectedResponse
		}
	}
	return reply, nil
}

// finish passes a reply, which may be nil, to the batches and the resolver.
func (w *waves) finish(
	req *peerpb.WaveRequest, reply *peerpb.WaveReply, batches []*waveBatch, resolutions map[uint32][]*resolution, nextEnded chan struct{},
) {
	prepares := make(map[uint32][]*peerpb.PrepareReply)
	for i, answered := range reply.GetAnswered() {
		if shard := req.Participants[i]; answered {
			prepares[shard] = reply.Rounds[i].GetPrepares()
			w.resolver.confirm(w.ctx, resolutions[shard])
			delete(resolutions, shard)
		}
	}
	w.sendDirectly(resolutions)

	if !reply.GetExpectsRequest() {
		nextEnded = nil
	}
	nextRevision := reply.GetFirstRevision()
	for _, batch := range batches {
		result := waveResult{replies: make([][]*peerpb.PrepareReply, len(batch.calls)), nextEnded: nextEnded}
		for i, shard := range batch.participants {
			count := min(batch.attempts(), len(prepares[shard]))
			result.replies[i] = prepares[shard][:count]
			prepares[shard] = prepares[shard][count:]
		}

		if batch.order != 0 {
			result.order = reply.GetOrder()
			result.firstRevision = nextRevision
			nextRevision += uint64(batch.attempts())
			if batch.order != reply.GetOrder() {
				result = waveResult{} // the revisions of two sequencers are not ordered
			}
		}
		batch.result <- result
	}
}

// sendDirectly leaves resolutions to the resolver.
func (w *waves) sendDirectly(resolutions map[uint32][]*resolution) {
	for shard, list := range resolutions {
		w.resolver.requeue(w.ctx, shard, list)
	}
}
