package main

import (
	"context"
	"math/rand/v2"
	"time"
)

// killLeaders kills the leader and restarts it after up to 5 seconds, again and again until ctx ends.
func killLeaders(ctx context.Context, c *cluster, o options, r *report) {
	if o.killInterval == 0 {
		return
	}

	random := rand.New(rand.NewPCG(o.seed, 0))
	for pause(ctx, time.Duration(random.Float64()*2*float64(o.killInterval))) {
		leader, err := c.leader(ctx)
		if err != nil {
			r.count("leaders not found")
			continue
		}

		leader.process.kill()
		leader.process = nil
		r.count("leaders killed")

		// An election takes less than 5 s, so some nodes return during the election and some after it.
		pause(ctx, time.Duration(random.Float64()*float64(5*time.Second)))
		if err := c.startAll(context.WithoutCancel(ctx)); err != nil {
			r.fail("a killed node did not restart: %v", err)
			return
		}
	}
}

// pause waits for d, and reports whether ctx is still active.
func pause(ctx context.Context, d time.Duration) bool {
	select {
	case <-ctx.Done():
		return false
	case <-time.After(d):
		return true
	}
}
