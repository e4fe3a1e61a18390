package sim

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/shard/raftlog"
	"github.com/kvd-io/kvd/test/harness/schedule"
)

// TestSlowFaults checks the faults that slow nodes down. While such a fault lasts, puts must take longer: all of them,
// or only some, depending on the fault.
func TestSlowFaults(t *testing.T) {
	const amount, during = 300 * time.Millisecond, 10 * time.Second
	for _, test := range []struct {
		fault    schedule.Event
		least    time.Duration // minimum time of the slowest put
		everyPut bool          // all puts take at least this time
	}{
		{schedule.Event{Fault: schedule.SlowDisk, Duration: during, Amount: amount, OneIn: 1}, amount, true},
		{schedule.Event{Fault: schedule.SlowDisk, Duration: during, Amount: amount, OneIn: 3}, amount, false},
		{schedule.Event{Fault: schedule.SlowCPU, Duration: amount}, amount * 9 / 10, false},
		// A put needs four messages: to the leader, to a follower and back, and to the client.
		{schedule.Event{Fault: schedule.SlowNetwork, Duration: during, Amount: amount}, 4 * amount, true},
		{schedule.Event{Fault: schedule.LossyNetwork, Duration: during, Amount: amount, OneIn: 10}, amount, false},
	} {
		t.Run(fmt.Sprint(test.fault.Fault, test.fault.OneIn), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := Start(t, Config{Shards: 1, Latency: time.Millisecond, LogStore: raftlog.Node})
				defer c.Close()
				c.WaitReady(recoverTimeout, c.Names()...)
				app := c.Connect("app", client.Config{})
				put := func() time.Duration {
					began := time.Now()
					if _, err := app.Put(timeoutContext(t, recoverTimeout), "k", nil); err != nil {
						t.Error(err)
					}
					return time.Since(began)
				}
				put() // connects the client

				var s schedule.Schedule
				for start := time.Second; start <= during; start += max(test.fault.Duration, time.Second) {
					for i := range c.Names() {
						e := test.fault
						e.Start, e.Node = start, i
						s = append(s, e)
					}
				}

				done := make(chan struct{})
				longest, shortest := time.Duration(0), during
				go func() {
					defer close(done)
					time.Sleep(time.Second)
					for began := time.Now(); time.Since(began) < during; {
						took := put()
						longest, shortest = max(longest, took), min(shortest, took)
					}
				}()
				if _, err := schedule.Play(t.Context(), s, c); err != nil {
					t.Error(err)
				}
				<-done

				if longest < test.least || test.everyPut != (shortest >= test.least) {
					t.Errorf("puts took %v to %v, want at least %v for %s", shortest, longest, test.least, map[bool]string{true: "all", false: "some"}[test.everyPut])
				}

				time.Sleep(amount) // the last delayed packets arrive
				if took := put(); took > amount/2 {
					t.Errorf("after the fault, a put takes %v", took)
				}
			})
		})
	}
}
