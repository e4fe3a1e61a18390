package sim

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/kvd-io/kvd/test/harness/check"
)

// This file checks that service returns after the faults, while all workloads keep running.

const (
	// warmUpTime keeps the first requests, which all clients send together, out of the rates.
	warmUpTime = 2 * time.Second
	// rateWindow is the time over which served calls are counted. It always has two of the periodic bursts.
	rateWindow = 6 * time.Second
	// rateTimeout spans several rounds of the slowest workload.
	rateTimeout = 2 * time.Minute
)

// measureRates returns how many calls of each workload are served in one rateWindow.
func (s *swarm) measureRates() map[string]int {
	time.Sleep(warmUpTime + rateWindow)
	rates := s.recorder.ServedSince(s.recorder.Elapsed() - rateWindow)

	// The hot pairs keep turning to keys on two shards. A default cluster has none yet, so this rate is not that workload's.
	if s.has(defaultLayout) {
		delete(rates, hotPairs)
	}
	return rates
}

// awaitRecovery checks that the nodes, the pending moves and then every client recover in time.
func (s *swarm) awaitRecovery() {
	s.cluster.AwaitRecovery(recoverTimeout)
	if s.movesSlots() {
		s.reportMiss(check.AwaitNoMoves(s.deadline(moveTimeout), s.admin))
	}

	quiet := s.recorder.Elapsed()
	s.shared.registers.RunBursts(busyTime)
	awaitServed := func(limit time.Duration, except ...string) error {
		return retryFor(quiet+s.scaled(limit)-s.recorder.Elapsed(), func() error { return s.recorder.CheckServed(quiet, except...) })
	}

	// A client draws its next request at random, so it may need many before it has both read and written.
	for s.recorder.Elapsed() < quiet+s.scaled(quietTime)-time.Second && s.recorder.CheckServed(quiet, s.slowWork...) != nil {
		s.shared.registers.RunBursts(time.Second)
	}
	err := awaitServed(quietTime, s.slowWork...)
	if err == nil {
		err = awaitServed(recoverTimeout)
	}
	s.reportMiss(err)
}

// awaitRates checks that each workload returns to half of its earlier rate. One good window is enough, because random pauses
// make the rates of slow workloads vary by more than that.
func (s *swarm) awaitRates(earlier map[string]int) {
	// The extra bursts of awaitRecovery must not count.
	time.Sleep(s.shared.registers.BurstLength)
	began := s.recorder.Elapsed()

	best := make(map[string]int)
	slow := slices.Sorted(maps.Keys(earlier))
	for len(slow) > 0 && s.recorder.Elapsed() < began+s.scaled(rateTimeout) {
		time.Sleep(time.Second)
		for work, served := range s.recorder.ServedSince(max(began, s.recorder.Elapsed()-rateWindow)) {
			best[work] = max(best[work], served)
		}
		slow = slices.DeleteFunc(slow, func(work string) bool { return 2*best[work] >= earlier[work] })
	}

	for _, work := range slow {
		s.reportMiss(fmt.Errorf("the rate of %s fell from %d to %d calls in %v, want at least half", work, earlier[work], best[work], rateWindow))
	}
}
