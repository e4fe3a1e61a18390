package consul

import (
	"context"
	"fmt"
	"log/slog"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/gateway"
	"github.com/kvd-io/kvd/server/gateway/consul/probe"
)

// checkSim simulates services for a checkRunner in virtual time. The TCP target of a check is the time after which its
// service responds, such as "8s:1".
type checkSim struct {
	runner *checkRunner
	mu     sync.Mutex // guards checks
	checks map[string]*simCheck
}

// simCheck is a check and what has happened to it.
type simCheck struct {
	*directoryCheck
	healthyUntil time.Time   // unless its status is renewed
	calls        []time.Time // their start
	expiries     int         // how often its status has expired
}

func (c *simCheck) setState(status probe.Status, lease uint64) {
	now := *c.directoryCheck
	now.Status, now.aliveLease = status, lease
	c.directoryCheck = &now
}

type nodeWithoutAuth struct{ Node }

func (nodeWithoutAuth) IsMember() bool                   { return true }
func (nodeWithoutAuth) Rights() kvdpb.AccessState_Rights { return kvdpb.AccessState_RIGHTS_OFF }

func newCheckSim(ctx context.Context) *checkSim {
	w := &checkSim{checks: make(map[string]*simCheck)}
	w.runner = newCheckRunner(&Server{node: nodeWithoutAuth{}, log: slog.New(slog.DiscardHandler), prober: w, stopCtx: ctx})
	w.runner.saveStatus = func(_ gateway.Login, l *directoryCheck, status probe.Status, _ string) {
		w.mu.Lock()
		defer w.mu.Unlock()
		c := w.checks[l.checkID]
		c.healthyUntil = time.Now().Add(l.TTL)
		lease := uint64(1)
		if status == probe.Critical {
			lease = 0
		}
		if status != c.Status || lease != c.aliveLease {
			c.setState(status, lease)
		}
	}
	return w
}

// addChecks registers n checks with an interval, whose services respond after latency.
func (w *checkSim) addChecks(t *testing.T, kind string, n int, interval, latency time.Duration) {
	t.Helper()
	w.mu.Lock()
	defer w.mu.Unlock()
	for i := range n {
		d := checkDefinition{CheckID: fmt.Sprintf("%s %d", kind, i), TCP: latency.String() + ":1", Interval: duration(interval)}
		r, err := d.toRecord()
		if err != nil {
			t.Fatal(err)
		}
		r.Machine = d.CheckID
		path := recordPath{service: d.CheckID, nodeName: "m", id: d.CheckID, checkID: d.CheckID}
		w.checks[d.CheckID] = &simCheck{directoryCheck: &directoryCheck{recordPath: path, checkRecord: *r, recordRevision: client.RevisionAt(time.Now())}}
	}
}

// Call implements prober. ownHost is the ID of the check.
func (w *checkSim) Call(ctx context.Context, ownHost string, target *probe.Target) (probe.Status, string) {
	w.mu.Lock()
	w.checks[ownHost].calls = append(w.checks[ownHost].calls, time.Now())
	w.mu.Unlock()
	takes, _ := time.ParseDuration(target.TCP[:len(target.TCP)-len(":1")])
	select {
	case <-time.After(min(takes, probe.DefaultTimeout)):
	case <-ctx.Done():
	}
	if takes >= probe.DefaultTimeout {
		return probe.Critical, "timeout"
	}
	return probe.Passing, "success"
}

// advance runs the checkRunner for a time.
func (w *checkSim) advance(d time.Duration) {
	for range d / tickInterval {
		time.Sleep(tickInterval)
		var checks []*directoryCheck
		w.mu.Lock()
		for _, c := range w.checks {
			if c.aliveLease != 0 && time.Now().After(c.healthyUntil) {
				c.expiries++
				c.setState(c.Status, 0)
			}
			checks = append(checks, c.directoryCheck)
		}
		w.mu.Unlock()
		w.runner.schedule(time.Now(), checks, nil)
		synctest.Wait()
	}
}

// simulateChecks runs a test in virtual time.
func simulateChecks(t *testing.T, test func(t *testing.T, w *checkSim)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		ctx, stop := context.WithCancel(t.Context())
		time.Sleep(30 * 365 * 24 * time.Hour) // revisions cannot represent times before 2020
		w := newCheckSim(ctx)
		test(t, w)
		stop()
		w.runner.jobs.Wait()
	})
}

// TestChecksOncePerInterval: with the largest number of checks, each one is made once per interval, and they are spread
// over the interval.
func TestChecksOncePerInterval(t *testing.T) {
	simulateChecks(t, func(t *testing.T, w *checkSim) {
		w.addChecks(t, "good", maxNodeChecks, 10*time.Second, 5*time.Millisecond)
		w.advance(11 * time.Second) // until the calls are spread
		begin := time.Now()
		w.advance(20 * time.Second)

		seconds := make(map[time.Duration]int)
		for id, c := range w.checks {
			n := 0
			for _, calledAt := range c.calls {
				if !calledAt.Before(begin) {
					n++
					seconds[calledAt.Sub(begin)/time.Second]++
				}
			}
			if n < 1 || n > 3 || c.expiries > 0 || c.currentStatus() != probe.Passing {
				t.Fatalf("%s was made %d times in 2 intervals, and has lapsed %d times", id, n, c.expiries)
			}
		}

		for second, n := range seconds {
			if n > maxNodeChecks/5 {
				t.Errorf("%d of %d checks were made in second %d of their interval of 10 s", n, maxNodeChecks, second)
			}
		}
	})
}

// TestHangingServices: many services that hang do not delay the checks of others.
func TestHangingServices(t *testing.T) {
	simulateChecks(t, func(t *testing.T, w *checkSim) {
		w.addChecks(t, "good", 100, time.Second, time.Millisecond)
		w.advance(5 * time.Second)
		w.addChecks(t, "hanging", 3000, 10*time.Second, time.Hour)
		w.advance(30 * time.Second)
		begin := time.Now()
		w.advance(30 * time.Second)

		for id, c := range w.checks {
			late := 0
			for i, calledAt := range c.calls {
				if calledAt.After(begin) && calledAt.Sub(c.calls[i-1]) > c.Every+tickInterval {
					late++
				}
			}
			if c.Machine[0] == 'g' && (late > 0 || c.expiries > 0 || c.currentStatus() != probe.Passing) {
				t.Fatalf("%s was late %d times, and has lapsed %d times", id, late, c.expiries)
			}
			if c.Machine[0] == 'h' && len(c.calls) < 2 {
				t.Fatalf("%s was made %d times", id, len(c.calls))
			}
		}
	})
}

// TestLateChecksKeepStatus: checks that the node cannot make in time keep their status, and are made later.
func TestLateChecksKeepStatus(t *testing.T) {
	simulateChecks(t, func(t *testing.T, w *checkSim) {
		w.addChecks(t, "slow", 2*maxSlowCalls, time.Second, 9*time.Second)
		w.advance(50 * time.Second)
		for id, c := range w.checks {
			if len(c.calls) < 2 || c.expiries > 0 || c.currentStatus() != probe.Passing {
				t.Fatalf("%s was made %d times, and has lapsed %d times", id, len(c.calls), c.expiries)
			}
		}
	})
}
