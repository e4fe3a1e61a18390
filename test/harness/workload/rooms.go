package workload

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/history"
)

// Rooms lets guests enter empty rooms, leave them, and move to other rooms. A guest is a new key under the room's prefix,
// which no client has read or written before. So two guests can be in one room unless transactions also protect the empty
// ranges that they have read (phantoms). In half of the rooms, all keys are on one shard.
type Rooms struct {
	Recorder    *history.Recorder
	Rooms       int
	Pause       time.Duration // maximum pause between two calls of a client
	CallTimeout time.Duration

	guests atomic.Int64

	firstErr firstError

	mu            sync.Mutex // guards the fields below
	readCount     int        // reads of one room
	occupiedCount int        // reads that found a guest
}

const roomsWorkName = "rooms"

func (w *Rooms) roomPrefix(i int) string {
	if i%2 == 1 {
		return fmt.Sprintf("room/{%d}/", i)
	}
	return fmt.Sprintf("room/%d/", i)
}

// Run is the work of one client until ctx ends.
func (w *Rooms) Run(ctx context.Context, cl *client.Client, number int, rng *rand.Rand) {
	var reads repeatLimiter
	for pauseRandomly(ctx, rng, w.Pause) {
		callCtx, cancel := context.WithTimeout(ctx, w.CallTimeout)
		read := rng.IntN(3) == 0
		from := rng.IntN(w.Rooms)
		if reads.limitRepeats(read) {
			w.Recorder.RecordCall(roomsWorkName, number, history.CallRange, w.readRoom(callCtx, cl, w.roomPrefix(from), rng.IntN(2) == 0))
		} else {
			to := (from + 1 + rng.IntN(w.Rooms-1)) % w.Rooms
			w.Recorder.RecordCall(roomsWorkName, number, history.CallTxn, w.changeGuest(callCtx, cl, rng, w.roomPrefix(from), w.roomPrefix(to)))
		}
		cancel()
	}
}

// changeGuest makes a guest enter a room, leave it, or move to another one.
func (w *Rooms) changeGuest(ctx context.Context, cl *client.Client, rng *rand.Rand, from, to string) error {
	guest := fmt.Sprint(w.guests.Add(1))
	var err error
	switch rng.IntN(6) {
	case 0, 1:
		_, err = cl.Transact(ctx, func(tx *client.Tx) error {
			current, err := w.occupant(tx, from)
			if err != nil || current != "" {
				return err
			}
			return tx.Put(from+guest, nil)
		})

	case 2:
		_, err = cl.Txn(ctx, client.Txn{
			If:   []client.Compare{client.IfNoneNewer(0, client.Prefix(from))},
			Then: []client.Op{client.OpPut(from+guest, nil)},
		})

	case 3:
		_, err = cl.Txn(ctx, client.Txn{Then: []client.Op{client.OpDeleteRange(client.Prefix(from))}})

	default:
		_, err = cl.Transact(ctx, func(tx *client.Tx) error {
			current, err := w.occupant(tx, from)
			if err != nil || current == "" {
				return err
			}
			other, err := w.occupant(tx, to)
			if err != nil || other != "" {
				return err
			}
			return errors.Join(tx.Delete(from+current), tx.Put(to+current, nil))
		})
	}
	return err
}

// occupant returns the guest in a room, or "" if it is empty.
func (w *Rooms) occupant(tx *client.Tx, room string) (current string, err error) {
	for kv, err := range tx.Range(client.Prefix(room)) {
		if err != nil {
			return "", err
		}
		current = strings.TrimPrefix(kv.Key, room)
	}
	return current, nil
}

// readRoom reads a room, and checks that it has at most one guest.
func (w *Rooms) readRoom(ctx context.Context, cl *client.Client, room string, snapshot bool) error {
	opts := []client.RangeOption{client.Prefix(room)}
	if snapshot {
		opts = append(opts, client.Snapshot())
	}
	var guests []string
	for kv, err := range history.RangeOf(ctx, cl, opts...) {
		if err != nil {
			return err
		}
		guests = append(guests, fmt.Sprintf("%s@%d", kv.Key, kv.ModRevision))
	}
	w.checkGuests(guests)
	return nil
}

// checkState checks all rooms in a state of the cluster.
func (w *Rooms) checkState(s *history.State) {
	for i := range w.Rooms {
		var guests []string
		for _, kv := range s.WithPrefix(w.roomPrefix(i)) {
			guests = append(guests, fmt.Sprintf("%s@%d", kv.Key, kv.ModRevision))
		}
		w.checkGuests(guests)
	}
}

// checkGuests records an error if a room has more than one guest.
func (w *Rooms) checkGuests(guests []string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.readCount++
	if len(guests) > 0 {
		w.occupiedCount++
	}
	if len(guests) > 1 {
		w.firstErr.set(fmt.Errorf("there are %d guests in one room: %v", len(guests), guests))
	}
}

// Check reads all rooms once more, and returns the first error of the whole run.
func (w *Rooms) Check(ctx context.Context, cl *client.Client) error {
	for i := range w.Rooms {
		if err := w.readRoom(ctx, cl, w.roomPrefix(i), false); err != nil {
			return err
		}
	}
	return w.firstErr.get()
}

func (w *Rooms) String() string {
	w.mu.Lock()
	defer w.mu.Unlock()
	return fmt.Sprintf("rooms were read %d times, and had a guest %d times", w.readCount, w.occupiedCount)
}
