package workload

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/history"
)

// LongLeases renews leases at any time, often around their expiry. Some of them are long enough for checkpoints. A lease
// must last for its TTL after each renewal, and one that was reported gone must stay gone.
type LongLeases struct {
	Recorder    *history.Recorder
	Identities  *Identities
	Reached     func(path string)
	CallTimeout time.Duration

	firstErr firstError
}

const (
	longLeasesWorkName = "long-leases"
	leasesPerTTL       = 4

	pathLateRenewal = "long lease renewed in its last second"
	pathLongExpiry  = "long lease expired"
)

// LongLeasesPaths lists the rare paths that LongLeases reports.
var LongLeasesPaths = []string{pathLateRenewal, pathLongExpiry}

// Run is the work of one client until ctx is done.
func (w *LongLeases) Run(ctx context.Context, cl *client.Client, number int, rng *rand.Rand) {
	var holders sync.WaitGroup
	for range leasesPerTTL {
		for _, ttl := range []time.Duration{2 * time.Second, 2 * time.Second, 2 * time.Second, time.Minute} {
			rng := forkRand(rng)
			holders.Go(func() {
				for pauseRandomly(ctx, rng, time.Second) {
					w.hold(ctx, cl, number, ttl, rng)
				}
			})
		}
	}
	holders.Wait()
}

func (w *LongLeases) hold(ctx context.Context, cl *client.Client, number int, ttl time.Duration, rng *rand.Rand) {
	renewedAt := time.Now()
	id, err := cl.Grant(context.WithoutCancel(ctx), ttl)
	w.Recorder.RecordCall(longLeasesWorkName, number, history.CallGrant, err)
	if err != nil {
		return
	}
	w.Identities.Add("lease", id)

	renew := func() error {
		ctx, cancel := context.WithTimeout(ctx, w.CallTimeout)
		defer cancel()
		_, err := cl.KeepAlive(ctx, id)
		w.Recorder.RecordCall(longLeasesWorkName, number, history.CallKeepAlive, err)
		return err
	}
	for !errors.Is(err, client.ErrLeaseNotFound) {
		next := renewedAt.Add(drawFrom(rng, ttl/5, ttl/2, ttl-time.Second, ttl, ttl, ttl+ttl/10))
		select {
		case <-time.After(time.Until(next)):
		case <-ctx.Done():
		}
		if !pauseRandomly(ctx, rng, time.Second) {
			_ = cl.Revoke(context.WithoutCancel(ctx), id) // otherwise it expires
			return
		}

		sentAt := time.Now()
		err = renew()
		if err == nil {
			if ttl >= time.Minute && sentAt.Sub(renewedAt) > ttl-time.Second {
				w.Reached(pathLateRenewal)
			}
			renewedAt = sentAt
		}
	}

	if early := ttl - time.Since(renewedAt); early > 0 {
		w.firstErr.set(fmt.Errorf("lease %d expired %v too early, at %v", id, early, w.Recorder.Elapsed()))
	}
	if ttl >= time.Minute {
		w.Reached(pathLongExpiry)
	}
	for range 3 {
		if pauseRandomly(ctx, rng, 2*time.Second) && renew() == nil {
			w.firstErr.set(fmt.Errorf("lease %d was reported gone, and came back at %v", id, w.Recorder.Elapsed()))
		}
	}
}

// Check returns the first violation.
func (w *LongLeases) Check(context.Context, *client.Client) error { return w.firstErr.get() }
