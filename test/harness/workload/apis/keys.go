package apis

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"time"
)

const (
	keySteps = 12
	// maxUncertainWrites ends a round, because each such write weakens the oracle.
	maxUncertainWrites = 3
)

// snapshot is the result of reading all keys of a round.
type snapshot struct {
	values    keyValues
	revisions [keyCount]uint64
	revision  uint64 // where a watch resumes
}

// set stores the key whose name is the prefix and its index.
func (s *snapshot) set(prefix, key, value string, revision uint64) error {
	i, err := strconv.Atoi(strings.TrimPrefix(key, prefix))
	if err != nil || i < 0 || i >= keyCount {
		return fmt.Errorf("got the key %q, want only the keys of %q", key, prefix)
	}
	if s.revisions[i] >= revision {
		return fmt.Errorf("got %q at revision %d after revision %d", key, revision, s.revisions[i])
	}

	s.values[i] = value
	s.revisions[i] = revision
	return nil
}

// keyStore is the keys of a round in one API. Two writes and nextChange may run concurrently.
type keyStore interface {
	read(ctx context.Context) (snapshot, error)
	// apply returns errConflict if the condition is false.
	apply(ctx context.Context, w keyWrite) error
	// nextChange watches the keys, and returns them after their first change since the snapshot.
	nextChange(ctx context.Context, since snapshot) (snapshot, error)
}

// errAbandonRound is an unknown outcome that the oracle cannot model.
var errAbandonRound = fmt.Errorf("%w of a write that is not atomic", errUnknown)

// keyRound checks reads, writes, compare-and-swap, transactions and watches.
type keyRound struct {
	*round
	store          keyStore
	oracle         *oracle
	previous, last snapshot
}

func playKeys(ctx context.Context, r *round, store keyStore) error {
	k := &keyRound{round: r, store: store, oracle: newOracle()}
	err := k.checkRead(ctx)
	for err == nil && len(k.oracle.uncertain) < maxUncertainWrites && r.nextStep(ctx, keySteps) {
		switch {
		case len(k.oracle.uncertain) > 0, r.oneIn(3):
			err = k.writeAndRead(ctx, 1+r.rng.IntN(3))
		case r.oneIn(2):
			err = k.race(ctx)
		default:
			err = k.watchWrite(ctx)
		}
	}
	return worstError(err, r.retry(ctx, "clean up", func(ctx context.Context) error { return store.apply(ctx, deleteAll) }))
}

var deleteAll = keyWrite{keys: []int{0, 1, 2}}

// randomWrite returns a write. lastIsCurrent is set if the keys cannot have changed since the last read.
func (k *keyRound) randomWrite(lastIsCurrent bool) keyWrite {
	w := keyWrite{keys: k.rng.Perm(keyCount)[:1+k.rng.IntN(2)]}
	switch k.rng.IntN(8) {
	case 0:
		return deleteAll
	case 1, 2:
		// The APIs differ in the result of a conditional delete of a missing key.
		if lastIsCurrent && k.last.values[w.keys[0]] != "" {
			return w.ifUnchanged(k.last)
		}
		return w
	case 3:
		w = w.ifUnchanged(k.previous)
	case 4:
		w = w.ifUnchanged(k.last)
	}
	w.value = k.newValue()
	return w
}

func (w keyWrite) ifUnchanged(since snapshot) keyWrite {
	w.conditional = true
	w.expectedValue = since.values[w.keys[0]]
	w.expectedRevision = since.revisions[w.keys[0]]
	return w
}

func (k *keyRound) send(ctx context.Context, w keyWrite) error {
	return k.write(ctx, fmt.Sprintf("write %+v", w), func(ctx context.Context) error { return k.store.apply(ctx, w) })
}

func (k *keyRound) writeAndRead(ctx context.Context, writes int) error {
	for i := range writes {
		w := k.randomWrite(i == 0 && len(k.oracle.uncertain) == 0)
		outcome := k.send(ctx, w)
		if errors.Is(outcome, errAbandonRound) {
			return outcome
		}
		if err := k.oracle.recordWrite(w, outcome); err != nil {
			return err
		}
	}
	return k.checkRead(ctx)
}

func (k *keyRound) checkRead(ctx context.Context) error {
	got, err := fetch(ctx, k.round, "read", k.store.read)
	if err != nil {
		return err
	}
	k.logf("got %+v", got)
	if err := k.oracle.recordRead(got.values); err != nil {
		return err
	}

	for i, value := range got.values {
		isValid := got.revisions[i] > k.last.revisions[i]
		if value == k.last.values[i] {
			isValid = got.revisions[i] == k.last.revisions[i]
		}
		if value != "" && !isValid {
			return fmt.Errorf("key %d has the wrong revision in %+v, which follows %+v", i, got, k.last)
		}
	}
	k.previous, k.last = k.last, got
	return nil
}

// race sends two compare-and-swaps with the same condition, of which at most one may succeed.
func (k *keyRound) race(ctx context.Context) error {
	var writes [2]keyWrite
	key := k.rng.IntN(keyCount)
	outcomes := concurrently(len(writes), func(i int) error {
		writes[i] = keyWrite{keys: []int{key}, value: k.newValue()}.ifUnchanged(k.last)
		k.pause(ctx, time.Duration(k.latency.Load()))
		return k.send(ctx, writes[i])
	})

	order := []int{0, 1}
	if errors.Is(outcomes[0], errConflict) {
		order = []int{1, 0}
	}
	for _, i := range order {
		if err := k.oracle.recordWrite(writes[i], outcomes[i]); err != nil {
			return err
		}
	}
	return k.checkRead(ctx)
}

// watchWrite checks that a watch which starts at about the time of a write reports exactly that write.
func (k *keyRound) watchWrite(ctx context.Context) error {
	var watcher sync.WaitGroup
	defer watcher.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	before := k.last
	var got snapshot
	var watchErr error
	watcher.Go(func() {
		k.pause(ctx, time.Duration(k.latency.Load()))
		_ = k.retry(ctx, "watch", func(ctx context.Context) error { // watchErr has the result
			got, watchErr = k.store.nextChange(ctx, before)
			return ignore(watchErr, errCompacted)
		})
	})
	k.pause(ctx, time.Duration(k.latency.Load()))
	if err := k.writeAndRead(ctx, 1); err != nil || k.last.values == before.values {
		return err
	}

	watcher.Wait()
	if watchErr == nil && got.values != k.last.values {
		return fmt.Errorf("a watch since %+v got %q, want %q", before, got.values, k.last.values)
	}
	return ignore(k.checkLoss(watchErr), errCompacted)
}
