package workload

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/history"
	"github.com/kvd-io/kvd/test/harness/schedule"
)

// Registers is a workload of reads, writes, compare-and-set operations, deletes and ranges on a few keys. The keys of a tag
// are on one shard, where a range is consistent. Each epoch has its own keys, because short histories are cheap to check.
type Registers struct {
	Recorder     *history.Recorder
	TagsPerEpoch int
	EpochLength  time.Duration
	// All clients work at the same time, so that their calls overlap. There is a burst of BurstLength in every
	// BurstInterval, and one after each StartBurst.
	BurstLength, BurstInterval time.Duration
	CallTimeout                time.Duration

	mu           sync.Mutex    // guards the fields below
	burstEnd     time.Duration // end of the last burst by StartBurst
	burstStarted chan struct{} // closed by StartBurst; nil: no client waits
}

// StartBurst starts a burst of all clients now.
func (w *Registers) StartBurst() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.burstEnd = w.Recorder.Elapsed() + w.BurstLength
	if w.burstStarted != nil {
		close(w.burstStarted)
		w.burstStarted = nil
	}
}

// RunBursts lets all clients work without a pause for d, and returns then. Time in which the whole machine is paused
// does not count.
func (w *Registers) RunBursts(d time.Duration) {
	pause := w.BurstLength / 2
	for paused := time.Duration(0); paused < d; paused += pause {
		w.StartBurst()
		time.Sleep(pause)
	}
}

// timeUntilBurst returns the time until the next burst, and a channel that is closed if one starts earlier.
func (w *Registers) timeUntilBurst() (time.Duration, <-chan struct{}) {
	w.mu.Lock()
	defer w.mu.Unlock()
	into := w.Recorder.Elapsed() % w.BurstInterval
	if into <= w.BurstLength || w.Recorder.Elapsed() < w.burstEnd {
		return 0, nil
	}
	if w.burstStarted == nil {
		w.burstStarted = make(chan struct{})
	}
	return w.BurstInterval - into, w.burstStarted
}

// BurstOnFaults returns x as a target that starts a burst at the beginning of each fault.
func (w *Registers) BurstOnFaults(x schedule.Target) schedule.Target {
	return burstTarget{x, w, make(map[schedule.Fault]int)}
}

type burstTarget struct {
	schedule.Target
	work        *Registers
	rapidFaults map[schedule.Fault]int // faults in rapid succession so far, by kind
}

// rapidPerBurst is how many faults in rapid succession share one burst.
const rapidPerBurst = 4

// Begin implements schedule.Target.
func (x burstTarget) Begin(e schedule.Event) (func() error, error) {
	if e.IsRepeated() {
		x.rapidFaults[e.Fault]++
	}
	if x.rapidFaults[e.Fault]%rapidPerBurst == 0 {
		x.work.StartBurst()
		time.Sleep(maxBurstPause) // until all clients are working
	}
	return x.Target.Begin(e)
}

// KeysPerTag is how many keys a tag has.
const KeysPerTag = 3

// largeSuffix is the end of some values. It is so long that data files store the value separately from its key.
var largeSuffix = strings.Repeat(".", 5000)

// maxBurstPause is the longest pause between two calls of a client in a burst.
const maxBurstPause = 20 * time.Millisecond

func (w *Registers) randomTag(rng *rand.Rand) string {
	return tagOf(rng.IntN(w.TagsPerEpoch), w.Recorder.Elapsed()/w.EpochLength)
}

func tagOf(i int, epoch time.Duration) string { return fmt.Sprintf("{%d/%d}", i, epoch) }

// recentTags returns the tags of the last epochs, including the current one.
func (w *Registers) recentTags(epochs int) (tags []string) {
	now := w.Recorder.Elapsed() / w.EpochLength
	for epoch := max(now-time.Duration(epochs)+1, 0); epoch <= now; epoch++ {
		for i := range w.TagsPerEpoch {
			tags = append(tags, tagOf(i, epoch))
		}
	}
	return tags
}

func keyOfTag(tag string, i int) string { return fmt.Sprintf("%s%d", tag, i) }

// Run is the work of one client until ctx ends.
func (w *Registers) Run(ctx context.Context, cl *client.Client, number int, rng *rand.Rand) {
	seen := make(map[string]uint64) // revisions of this epoch's keys, as last seen
	epoch := time.Duration(-1)
	for n := 0; ; n++ {
		if e := w.Recorder.Elapsed() / w.EpochLength; e != epoch {
			epoch = e
			clear(seen)
		}

		op := w.randomOp(rng, seen)
		op.ClientID = number
		if op.Kind == history.Put {
			op.Value = fmt.Sprintf("%d-%d", number, n)
			if n%16 == 0 {
				op.Value += largeSuffix
			}
		}

		callCtx, cancel := context.WithTimeout(ctx, w.CallTimeout)
		op, ok := w.Recorder.ExecuteOp(callCtx, cl, op)
		cancel()
		if ok {
			updateSeen(seen, op)
		}
		if !w.awaitNextCall(ctx, rng) {
			return
		}
	}
}

// awaitNextCall waits until a client should make its next call. It returns false if ctx has ended.
func (w *Registers) awaitNextCall(ctx context.Context, rng *rand.Rand) bool {
	idle, started := w.timeUntilBurst()
	if idle > 0 {
		select {
		case <-time.After(idle):
		case <-started:
		case <-ctx.Done():
		}
	}
	// Half of the calls follow without a pause, so that a client writes twice in one millisecond.
	return (rng.IntN(2) != 0 || pauseRandomly(ctx, rng, maxBurstPause)) && ctx.Err() == nil
}

func (w *Registers) randomOp(rng *rand.Rand, seen map[string]uint64) history.Op {
	tag := w.randomTag(rng)
	op := history.Op{Key: keyOfTag(tag, rng.IntN(KeysPerTag))}
	switch p := rng.IntN(20); {
	case p < 7:
		op.Kind, op.Stale = history.Get, p < 2
	case p < 9:
		op.Kind, op.Key = history.Range, tag
	case p < 18:
		op.Kind, op.Conditional = history.Put, p < 14
	default:
		op.Kind, op.Conditional = history.Delete, p < 19
	}
	if op.Conditional {
		op.IfRevision = seen[op.Key]
	}
	op.SettleUnknown = rng.IntN(2) == 0
	return op
}

// updateSeen stores the revisions that an operation has returned.
func updateSeen(seen map[string]uint64, op history.Op) {
	switch {
	case op.Outcome == history.Unknown, op.Stale:
	case op.Kind == history.Range:
		for i := range KeysPerTag {
			seen[keyOfTag(op.Key, i)] = 0
		}
		for _, kv := range op.Pairs {
			seen[kv.Key] = kv.Revision
		}
	case op.Kind == history.Delete:
		seen[op.Key] = 0
	default:
		seen[op.Key] = op.Revision
	}
}

// ReadAll reads all keys by ranges once more after the faults.
func (w *Registers) ReadAll(ctx context.Context, cl *client.Client, number int) error {
	read := make(map[string]bool)
	for _, op := range w.Recorder.Ops() {
		tag := op.Tag()
		if read[tag] {
			continue
		}
		read[tag] = true
		if _, ok := w.Recorder.ExecuteOp(ctx, cl, history.Op{ClientID: number, Kind: history.Range, Key: tag}); !ok {
			return fmt.Errorf("read all: %s could not be read", tag)
		}
	}
	return nil
}
