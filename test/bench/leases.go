package main

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/bench"
)

const (
	// liveLeases is how many leases measureLiveLeases keeps alive. Their TTL is liveTTL, and each is renewed three times
	// within it.
	liveLeases      = 100_000
	quickLiveLeases = 20_000
	liveTTL         = 30 * time.Second
	// expiringLeases is how many leases, each with a key, expire at the same time in measureExpiry. Their TTL is
	// expiringTTL. Meanwhile, clients make expiryRate puts a second.
	expiringLeases = 10_000
	expiringTTL    = 15 * time.Second
	expiryRate     = 200
)

// leaseTarget has a lease for each key of a load. The first put of a key grants its lease, and each later put keeps the
// lease alive.
type leaseTarget struct {
	kvdTarget
	ttl        time.Duration
	attachKeys bool
	leases     sync.Map // lease ids by key
}

func (l *leaseTarget) Put(ctx context.Context, key string, value []byte) error {
	if lease, ok := l.leases.Load(key); ok {
		_, err := l.KV.KeepAlive(ctx, lease.(uint64))
		return err
	}
	lease, err := l.KV.Grant(ctx, l.ttl)
	if err == nil && l.attachKeys {
		_, err = l.KV.Put(ctx, key, value, client.WithLease(lease))
	}
	if err == nil {
		l.leases.Store(key, lease)
	}
	return err
}

// grant grants n leases in ten steps. In each step, it also keeps the existing leases alive.
func (l *leaseTarget) grant(ctx context.Context, n int) error {
	for total := n / 10; ; total += n / 10 {
		res, err := bench.Run(ctx, l, leaseLoad(total))
		err = errors.Join(err, ctx.Err())
		if err != nil {
			return err
		}
		if res.Errors > 0 {
			return fmt.Errorf("%d of %d leases: %v", res.Errors, total, res.ErrorSamples)
		}
		if total == n {
			return nil
		}
	}
}

// leaseLoad returns a load that puts each of n keys once.
func leaseLoad(n int) bench.Config {
	return bench.Config{
		Operation:    bench.Put,
		Prefix:       "leased/",
		Keys:         n,
		Distribution: bench.EachKeyOnce,
		Clients:      loadClients,
		Total:        int64(n),
		Timeout:      30 * time.Second,
	}
}

// measureLiveLeases measures the CPU time and the memory that many leases need while they are kept alive. No lease may
// expire.
func measureLiveLeases(ctx context.Context, o options, k *kvd, t kvdTarget) ([][]string, error) {
	n := liveLeases
	if o.quick {
		n = quickLiveLeases
	}

	before, err := k.nodes().usage()
	if err != nil {
		return nil, err
	}
	l := &leaseTarget{kvdTarget: t, ttl: liveTTL}
	if err := l.grant(ctx, n); err != nil {
		return nil, err
	}

	cfg := leaseLoad(n)
	cfg.Total = 0
	cfg.Duration = 2 * liveTTL
	cfg.Rate = float64(n) / (liveTTL / 3).Seconds()
	s, err := measureLoad(ctx, k, l, cfg)
	if err != nil {
		return nil, err
	}

	after, err := k.nodes().usage()
	if err != nil {
		return nil, err
	}
	left, err := t.KV.Leases(ctx)
	if err != nil {
		return nil, err
	}

	cpu := func(perOp float64) string { return fmt.Sprintf("%.0f %%", perOp*float64(s.Ops)/s.Seconds/1e4) }
	label := fmt.Sprintf("%s leases of %v, kept alive every %v for %v", formatNumber(float64(n)), liveTTL, liveTTL/3, 2*liveTTL)
	return [][]string{
		{label + ": ended", fmt.Sprint(n - len(left) + int(s.Errors)), "0"},
		{"their CPU, of a core: three nodes + client", cpu(s.ServerCPU) + " + " + cpu(s.ClientCPU), ""},
		{"their memory on a node", formatMiB((after.Anon - before.Anon) / clusterSize), ""},
	}, l.revoke(ctx)
}

// revoke revokes all leases.
func (l *leaseTarget) revoke(ctx context.Context) error {
	res, err := bench.Run(ctx, revokeTarget{l}, leaseLoad(l.count()))
	if err == nil && res.Errors > 0 {
		err = fmt.Errorf("%d leases were not revoked: %v", res.Errors, res.ErrorSamples)
	}
	return err
}

func (l *leaseTarget) count() (n int) {
	l.leases.Range(func(any, any) bool {
		n++
		return true
	})
	return n
}

// revokeTarget is a leaseTarget whose Put revokes the lease of the key.
type revokeTarget struct{ *leaseTarget }

func (r revokeTarget) Put(ctx context.Context, key string, _ []byte) error {
	lease, _ := r.leases.Load(key)
	return r.KV.Revoke(ctx, lease.(uint64))
}

// measureExpiry measures how long puts wait while many leases expire at the same time.
func measureExpiry(ctx context.Context, _ options, k *kvd, t kvdTarget) ([][]string, error) {
	l := &leaseTarget{kvdTarget: t, ttl: expiringTTL, attachKeys: true}
	if err := l.grant(ctx, expiringLeases); err != nil {
		return nil, err
	}
	if _, err := bench.Run(ctx, l, leaseLoad(expiringLeases)); err != nil { // keep all leases alive once more, so that they expire together
		return nil, err
	}

	lines := [][]string{}
	for _, phase := range []string{"before", "while they end"} {
		cfg := hotLoad(bench.Put, 64)
		cfg.Rate, cfg.Duration = expiryRate, expiringTTL*2/3
		s, err := measureLoad(ctx, k, t, cfg)
		if err != nil {
			return nil, err
		}

		aim := ""
		if len(lines) > 0 {
			aim = "50 ms"
		}
		lines = append(lines, []string{
			fmt.Sprintf("%s leases with a key each end at once: longest of %d puts %s", formatNumber(expiringLeases), s.Ops, phase),
			fmt.Sprintf("%s (p99 %s; CPU of three nodes %.1f s)", formatLatency(s.Latency.Max), formatLatency(s.Latency.P99), s.ServerCPU*float64(s.Ops)/1e6), aim,
		})
	}

	left, err := t.KV.Leases(ctx)
	if err == nil && len(left) > 0 {
		err = fmt.Errorf("%d leases have not expired", len(left))
	}
	return lines, err
}
