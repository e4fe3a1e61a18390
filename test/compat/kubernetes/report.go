package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"
)

// maxWriteGap is how long the cluster may be without a successful write. At most one of the three nodes is down at a
// time.
const maxWriteGap = 2 * time.Minute

// cacheCheckTime is the time after which each server has compared each of its caches with the store at least once.
const cacheCheckTime = 8 * time.Minute

// maxPrinted is how many failures are printed.
const maxPrinted = 20

// report counts what the checks did, and what failed.
type report struct {
	servers        servers
	begin          time.Time
	work           sync.WaitGroup
	requiredCounts []string // counts that must not be 0 at the end, because the run would have checked too little

	mu        sync.Mutex // guards the following
	counts    map[string]int
	failures  int
	lastWrite time.Time
	writeGap  time.Duration // the longest time without a successful write
}

func newReport(o options, s servers) *report {
	r := &report{
		servers:        s,
		begin:          time.Now(),
		lastWrite:      time.Now(),
		counts:         map[string]int{},
		requiredCounts: []string{"objects created", "stale updates refused", "lists compared", "lists in pages compared", "events"},
	}
	if o.killInterval > 0 {
		r.requiredCounts = append(r.requiredCounts, "leaders killed")
	}
	if o.runTime >= cacheCheckTime {
		r.requiredCounts = append(r.requiredCounts, "caches compared")
	}
	return r
}

// start runs a part of the test in the background.
func (r *report) start(ctx context.Context, part func(context.Context)) {
	r.work.Go(func() { part(ctx) })
}

func (r *report) wait() { r.work.Wait() }

func (r *report) count(counter string) { r.add(counter, 1) }

func (r *report) add(counter string, n int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.counts[counter] += n
}

// writeSucceeded updates the longest time without a successful write.
func (r *report) writeSucceeded() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.writeGap = max(r.writeGap, time.Since(r.lastWrite))
	r.lastWrite = time.Now()
}

// fail records and prints a failed check.
func (r *report) fail(format string, args ...any) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.failures++
	if r.failures <= maxPrinted {
		fmt.Printf("%s FAILED %s\n", time.Since(r.begin).Round(time.Second), fmt.Sprintf(format, args...))
	}
}

// printEachMinute prints the counts each minute.
func (r *report) printEachMinute(ctx context.Context) {
	for pause(ctx, time.Minute) {
		r.print()
	}
}

func (r *report) print() {
	r.mu.Lock()
	defer r.mu.Unlock()
	var parts []string
	for _, counter := range slices.Sorted(maps.Keys(r.counts)) {
		parts = append(parts, fmt.Sprintf("%d %s", r.counts[counter], counter))
	}
	fmt.Printf("%s: %s; at most %s without a write\n", time.Since(r.begin).Round(time.Second), strings.Join(parts, ", "), r.writeGap.Round(time.Millisecond))
}

// result prints the counts, and returns an error if the run has failed.
func (r *report) result() error {
	r.print()
	r.mu.Lock()
	defer r.mu.Unlock()
	var errs []error
	if r.failures > 0 {
		errs = append(errs, fmt.Errorf("%d failures", r.failures))
	}
	if r.writeGap > maxWriteGap {
		errs = append(errs, fmt.Errorf("no write succeeded for %s", r.writeGap))
	}
	for _, counter := range r.requiredCounts {
		if r.counts[counter] == 0 {
			errs = append(errs, errors.New("no "+counter))
		}
	}
	return errors.Join(errs...)
}
