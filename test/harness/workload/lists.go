package workload

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/history"
)

// Lists appends numbers to lists. It reads several lists at one revision, as single keys or as a range, and later reads
// them at this revision again. Transactions append to some lists and read others.
//
// Each epoch has its own lists, so that they stay short. In every other epoch, all lists are on one shard.
type Lists struct {
	Recorder      *history.Recorder
	ListsPerEpoch int
	EpochLength   time.Duration
	Pause         time.Duration // maximum pause between two transactions of a client
	CallTimeout   time.Duration

	lastElement atomic.Int64 // the last number that was appended to any list

	firstErr firstError // a later read at the same revision differed
}

func (w *Lists) keysOfEpoch(epoch time.Duration) []string {
	form := "list/%d/%d"
	if epoch%2 == 1 { // use a tag, so that the keys share a shard
		form = "list/{%d}/%d"
	}
	keys := make([]string, w.ListsPerEpoch)
	for i := range keys {
		keys[i] = fmt.Sprintf(form, epoch, i)
	}
	return keys
}

// recentKeys returns the lists of the last epochs, including the current one.
func (w *Lists) recentKeys(epochs int) (keys []string) {
	now := w.Recorder.Elapsed() / w.EpochLength
	for epoch := max(now-time.Duration(epochs)+1, 0); epoch <= now; epoch++ {
		keys = append(keys, w.keysOfEpoch(epoch)...)
	}
	return keys
}

// Run is the work of one client until ctx ends.
func (w *Lists) Run(ctx context.Context, cl *client.Client, number int, rng *rand.Rand) {
	var past history.Snapshot
	reads := 0 // consecutive reads
	for pauseRandomly(ctx, rng, w.Pause) {
		epoch := w.Recorder.Elapsed() / w.EpochLength
		keys := w.keysOfEpoch(epoch)
		callCtx, cancel := context.WithTimeout(ctx, w.CallTimeout)
		from := rng.IntN(len(keys))
		subset := keys[from : from+1+rng.IntN(len(keys)-from)] // other clients read other lists
		asRange := rng.IntN(2) == 0

		kind := rng.IntN(6)
		reads++
		if reads > maxCallsInRow {
			kind = 5
		}

		switch kind {
		case 0, 1:
			if x, snapshot := w.Recorder.ReadLists(callCtx, cl, number, asRange, subset...); x.Outcome == history.Done {
				past = snapshot
			}
		case 2:
			if past.Revision != 0 {
				w.firstErr.set(w.Recorder.CheckReadAtRevision(callCtx, cl, number, asRange, past))
			}
		case 3, 4:
			reads = 0
			rng.Shuffle(len(keys), func(i, j int) { keys[i], keys[j] = keys[j], keys[i] })
			appends := 1 + rng.IntN(min(3, len(keys)))
			others := rng.IntN(len(keys) - appends + 1)
			w.Recorder.Transact(callCtx, cl, number, keys[:appends], keys[appends:appends+others], func() int { return int(w.lastElement.Add(1)) })
		default:
			reads = 0
			w.Recorder.Append(callCtx, cl, number, keys[rng.IntN(len(keys))], int(w.lastElement.Add(1)))
		}
		cancel()
	}
}

// ReadAll reads all lists once more after the faults, and returns the first error of the whole run.
func (w *Lists) ReadAll(ctx context.Context, cl *client.Client, number int) error {
	for epoch := range w.Recorder.Elapsed()/w.EpochLength + 1 {
		keys := w.keysOfEpoch(epoch)
		if x, _ := w.Recorder.ReadLists(ctx, cl, number, false, keys...); x.Outcome != history.Done {
			return fmt.Errorf("read all: %v could not be read", slices.Clip(keys))
		}
	}
	return w.firstErr.get()
}
