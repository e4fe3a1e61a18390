package main

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"
)

const (
	// outageBefore and outageAfter are how long writes are observed before and after a fault.
	outageBefore = 2 * time.Second
	outageAfter  = 8 * time.Second
	// putPause is the pause after a failed put. It is as long as the first retry pause of kvd's client.
	putPause = 5 * time.Millisecond
)

// watchWrites writes to all probes at the same time, and causes a fault meanwhile. For each probe it returns the
// longest time between two successful puts of which the second was after the fault.
func watchWrites(ctx context.Context, sys system, probes []probe, inject func() error) (gaps []time.Duration, err error) {
	writers := make([]*writer, len(probes))
	for i, p := range probes {
		t, openErr := sys.targetWithTimeout()
		if openErr != nil {
			return nil, openErr
		}
		defer func() { err = errors.Join(err, t.close()) }()
		writers[i] = &writer{target: t, key: p.key}
	}

	writeCtx, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	for _, w := range writers {
		running.Go(func() { w.run(writeCtx) })
	}

	err = pause(ctx, outageBefore)
	fault := time.Now()
	if err == nil {
		err = inject()
	}
	if err == nil {
		err = pause(ctx, outageAfter)
	}
	end := time.Now()
	cancel()
	running.Wait()
	if err != nil {
		return nil, err
	}

	for _, w := range writers {
		gap, err := w.longestGap(fault, end)
		if err != nil {
			return nil, err
		}
		gaps = append(gaps, gap)
	}
	return gaps, nil
}

// writer puts the same key again and again.
type writer struct {
	target   target
	key      string
	putTimes []time.Time // when each successful put returned
}

func (w *writer) run(ctx context.Context) {
	for ctx.Err() == nil {
		if err := w.target.Put(ctx, w.key, []byte("probe")); err == nil {
			w.putTimes = append(w.putTimes, time.Now())
		} else if pause(ctx, putPause) != nil {
			return
		}
	}
}

// longestGap returns the longest time between two successful puts of which the second was after the fault. The time
// from the last put until end counts as well.
func (w *writer) longestGap(fault, end time.Time) (longest time.Duration, err error) {
	if len(w.putTimes) == 0 || w.putTimes[0].After(fault) {
		return 0, fmt.Errorf("%s: no success before the fault", w.key)
	}
	last := w.putTimes[0]
	for _, putTime := range append(w.putTimes[1:], end) {
		if putTime.After(fault) {
			longest = max(longest, putTime.Sub(last))
		}
		last = putTime
	}
	return longest, nil
}
