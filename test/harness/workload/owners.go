package workload

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/test/harness/history"
)

// Owners uses the read and write forms of the Go client with an exact oracle. Each owner is the only writer of its keys,
// and learns the outcome of each write before it sends the next. So the keys have one known state at each revision, and
// each read and event has one correct value.
type Owners struct {
	Recorder    *history.Recorder
	Identities  *Identities
	Reached     func(path string)
	Wake        *notify.Signal // ends the pauses of the writers
	Pause       time.Duration  // maximum pause between requests
	CallTimeout time.Duration
	SlotsMove   bool // a stale range may then continue at a later snapshot
	Quotas      bool // writes may exceed a quota
	LargeValues bool // ranges need several pages

	lastRevision, lastDeletion atomic.Uint64
	lastWriter                 atomic.Pointer[owner]

	mu     sync.Mutex // guards owners
	owners []*owner
}

const (
	ownersWorkName = "owners"

	pathSettledExecuted = "uncertain write was executed"
	pathSettledVoid     = "uncertain write was void"
	pathRecordExpired   = "dedupe record expired"
	pathQuota           = "write over quota"
	pathFenced          = "write fenced off"
	pathDeadLease       = "write with an expired lease"
	pathReadCompacted   = "read of a compacted revision"
	pathWatchCompacted  = "watch from a compacted revision"
	pathSlowWatch       = "watch overflowed its buffer"
)

// OwnersPaths lists the rare paths that Owners reports.
var OwnersPaths = []string{
	pathSettledExecuted, pathSettledVoid, pathRecordExpired, pathQuota, pathFenced, pathDeadLease,
	pathReadCompacted, pathWatchCompacted, pathSlowWatch,
}

// OwnerPrefix returns the prefix of an owner's keys and locks.
func OwnerPrefix(number int) string { return fmt.Sprintf("owner%d/", number) }

// owner is one writer with its readers.
type owner struct {
	*Owners
	reader *client.Client
	timeline

	number int
	prefix string
	tags   []string // prefixes within one slot
	keys   []string // sorted
}

func drawFrom[T any](rng *rand.Rand, choices ...T) T { return choices[rng.IntN(len(choices))] }

func forkRand(rng *rand.Rand) *rand.Rand { return rand.New(rand.NewPCG(rng.Uint64(), 0)) }

// boundaryName fills a number into format. Half of the results are in the first or last slot.
func boundaryName(rng *rand.Rand, format string) string {
	want := drawFrom(rng, 0, slot.Count-1, rng.IntN(slot.Count), rng.IntN(slot.Count))
	before, after, _ := strings.Cut(format, "%d")
	name := []byte(before)
	for i := int64(0); ; i++ {
		name = append(strconv.AppendInt(name[:len(before)], i, 10), after...)
		if int(slot.Of(name)) == want {
			return string(name)
		}
	}
}

func (w *Owners) newOwner(number int, rng *rand.Rand) *owner {
	o := &owner{Owners: w, number: number, prefix: OwnerPrefix(number)}
	o.states = []*ownedState{{description: "initial state"}}
	for _, name := range []string{"a", "b", "c"} {
		tag := boundaryName(rng, o.prefix+"{"+name+"%d}/")
		o.tags = append(o.tags, tag)
		o.keys = append(o.keys, boundaryName(rng, o.prefix+name+"%d"), tag, tag+"\xff")
	}
	slices.Sort(o.keys)

	w.mu.Lock()
	defer w.mu.Unlock()
	w.owners = append(w.owners, o)
	return o
}

// Run is the work of one owner until ctx is done. The reader hears of writes only through the cluster.
func (w *Owners) Run(ctx context.Context, writer, reader *client.Client, number int, rng *rand.Rand) {
	o := w.newOwner(number, rng)
	o.reader = reader
	var background sync.WaitGroup
	defer background.Wait()
	for _, work := range []func(context.Context, *client.Client, *rand.Rand){o.readOnce, o.watchOnce} {
		rng := forkRand(rng)
		background.Go(func() {
			for pauseRandomly(ctx, rng, 2*w.Pause) {
				work(ctx, reader, rng)
			}
		})
	}

	lullRand := forkRand(rng)
	background.Go(func() { o.readInLulls(ctx, reader, lullRand) })

	writes := ownerWriter{owner: o, client: writer, rng: rng}
	for ctx.Err() == nil && o.firstErr.get() == nil {
		writes.writeOnce(context.WithoutCancel(ctx))

		// This read races with the end of the write's protocol, and with the next writes.
		read := drawFrom(rng, o.readOnce, o.readOnce, o.readPages)
		cl := drawFrom(rng, writer, reader)
		readRand := forkRand(rng)
		background.Go(func() { read(ctx, cl, readRand) })

		select {
		case <-time.After(extendOverLull(time.Duration(rng.Int64N(int64(w.Pause))))):
		case <-w.Wake.Wait():
		case <-ctx.Done():
		}
	}
}

// All writers pause at the end of each period, so that shards fall idle at different revisions, and stale reads are exact.
const (
	lullPeriod   = 4 * time.Second
	lullLength   = time.Second
	readsPerLull = 8
)

func untilLullEnds(from time.Time) time.Duration {
	return from.Truncate(lullPeriod).Add(lullPeriod).Sub(from)
}

func extendOverLull(pause time.Duration) time.Duration {
	if left := untilLullEnds(time.Now().Add(pause)); left < lullLength {
		return pause + left
	}
	return pause
}

// readInLulls starts paged reads late in each lull, if the owner has the newest keys.
func (o *owner) readInLulls(ctx context.Context, cl *client.Client, rng *rand.Rand) {
	var readers sync.WaitGroup
	defer readers.Wait()
	for notify.Pause(ctx, untilLullEnds(time.Now().Add(lullLength/3))) == nil {
		for i := 0; i < readsPerLull && o.lastWriter.Load() == o; i++ {
			rng := forkRand(rng)
			readers.Go(func() { o.readPages(ctx, cl, rng) })
		}
	}
}

// someKeys returns up to n distinct keys, often from one slot.
func (o *owner) someKeys(rng *rand.Rand, n int) []string {
	keys := o.keysIn(o.somePrefix(rng))
	rng.Shuffle(len(keys), func(i, j int) { keys[i], keys[j] = keys[j], keys[i] })
	return keys[:min(n, len(keys))]
}

// somePrefix favors the tags of the last write.
func (o *owner) somePrefix(rng *rand.Rand) string {
	tag := drawFrom(rng, o.tags...)
	recent := tag
	for _, key := range o.lastChangedKeys() {
		if written := strings.TrimSuffix(key, "\xff"); slices.Contains(o.tags, written) {
			recent = written
		}
	}
	return drawFrom(rng, o.prefix, o.prefix, tag, recent, recent)
}

func (o *owner) keysIn(prefix string) []string {
	return slices.DeleteFunc(slices.Clone(o.keys), func(key string) bool { return !strings.HasPrefix(key, prefix) })
}

// record counts a request. Errors that the workload provokes are responses.
func (o *owner) record(call history.Call, request history.Request, err error) {
	switch {
	case request != history.Current && o.Recorder.Disturbed.Excuses(request, err):
		o.Reached(pathReadCompacted)
		return
	case errors.Is(err, client.ErrRevisionAhead), errors.Is(err, client.ErrConflict):
		return
	case errors.Is(err, client.ErrQuota) && o.Quotas:
		o.Reached(pathQuota)
		err = nil
	}
	o.Recorder.RecordCall(ownersWorkName, o.number, call, err)
}

// recordRead leaves out the writer's successful reads, which would hide that the reader gets no service.
func (o *owner) recordRead(cl *client.Client, call history.Call, request history.Request, err error) {
	if cl == o.reader || err != nil {
		o.record(call, request, err)
	}
}

// LastRevision returns the revision of a recent write, or 0 before the first one.
func (w *Owners) LastRevision() uint64 { return w.lastRevision.Load() }

// LastDeletion is like LastRevision, for writes that deleted keys.
func (w *Owners) LastDeletion() uint64 { return w.lastDeletion.Load() }

// Check reads all keys once more, and compares every read and event of the run with the oracle.
func (w *Owners) Check(ctx context.Context, cl *client.Client) (err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, o := range w.owners {
		read := o.beginRead()
		readErr := o.getMany(ctx, cl, read, o.keys)
		if readErr == nil {
			o.endRead(read)
		}
		if violation := errors.Join(readErr, o.check()); violation != nil {
			err = errors.Join(err, fmt.Errorf("owner %d: %w", o.number, violation))
		}
	}
	return err
}

// String lists all writes.
func (w *Owners) String() string {
	w.mu.Lock()
	defer w.mu.Unlock()
	var text strings.Builder
	for _, o := range w.owners {
		for i, state := range o.states {
			fmt.Fprintf(&text, "owner %d, write %d at %s, revision %d: %s\n", o.number, i, clockText(state.knownAt), state.revision, state.description)
		}
	}
	return text.String()
}

func clockText(t time.Time) string { return t.Format("15:04:05.000") }
