package leases

import (
	"cmp"
	"context"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
)

const (
	// A batch has keysPerMillisecond keys for each millisecond of commit latency, within these bounds. Applying it takes about half
	// as long, so it delays other writes by less than their own latency.
	keysPerMillisecond = 125
	minBatchKeys       = 250
	maxBatchKeys       = 16 * maxExpiredKeys

	// cpuPauseFactor is the pause after a batch, as a multiple of the time that it has waited for a processor.
	cpuPauseFactor = 2
	// maxBatchPause limits any pause, so that neither a slow commit nor the writes to other shards can suspend expiry.
	maxBatchPause = 100 * time.Millisecond
	// pausePollInterval is how often a pause checks whether it can end.
	pausePollInterval = 10 * time.Millisecond
)

// expiryPace sizes and spaces the batches of a pass. Expiry is entitled to as many deletes as clients make writes, and to two
// for each TTL among them, so a backlog shrinks at any rate that the shard accepts. Beyond that, it uses only spare capacity.
// Otherwise a million keys that are due at once would fill the memtables, and the node would throttle all writes.
type expiryPace struct {
	expirer *expirer
	limit   int // keys in the next batch
	// commitLatency is the fastest batch's latency. Slower batches have waited for a CPU, which larger ones would make worse.
	commitLatency time.Duration

	began          time.Time // of the last batch
	ttls, commands uint64    // the shard's counts at that time
}

func newExpiryPace(e *expirer) *expiryPace { return &expiryPace{expirer: e, limit: minBatchKeys} }

func (p *expiryPace) beginBatch() {
	p.began = time.Now()
	p.ttls = p.expirer.written.Load()
	p.commands = p.expirer.replica.ClientCommands()
}

// entitlement returns the deletes that the writes since the start of the last batch justify.
func (p *expiryPace) entitlement() int {
	ttls := p.expirer.written.Load() - p.ttls
	commands := p.expirer.replica.ClientCommands() - p.commands
	return int(max(2*ttls, commands))
}

// awaitNextBatch is called after a batch. It waits until the next one may begin, and sets its limit.
func (p *expiryPace) awaitNextBatch(ctx context.Context) {
	latency := time.Since(p.began)
	p.commitLatency = min(cmp.Or(p.commitLatency, latency), latency)
	size := min(max(int(p.commitLatency.Milliseconds())*keysPerMillisecond, minBatchKeys), maxBatchKeys)

	cpuPause := cpuPauseFactor * (latency - p.commitLatency)
	for paused := time.Duration(0); paused < maxBatchPause && p.entitlement() < size && ctx.Err() == nil; {
		step := pausePollInterval
		if paused < cpuPause {
			step = min(step, cpuPause-paused)
		} else if p.expirer.replica.Store().AdmitsOptionalWrites() {
			break
		}
		_ = notify.Pause(ctx, step)
		paused += step
	}
	p.limit = max(size, p.entitlement())
}
