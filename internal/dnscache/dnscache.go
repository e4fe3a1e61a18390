// Package dnscache dials host names without depending on a fast or working DNS.
package dnscache

import (
	"cmp"
	"context"
	"net"
	"net/netip"
	"sync"
	"time"
)

const (
	// lookupTimeout bounds a lookup, which outlives the dial that started it: a search list can take many slow queries.
	lookupTimeout = time.Minute
	// freshWait is how long a lookup may take before dials use the previous addresses.
	freshWait = 100 * time.Millisecond
	// The interval between two lookups of a name doubles while they fail.
	minInterval = time.Second
	maxInterval = 4 * time.Second
	// maxNames bounds the cache.
	maxNames = 4096
)

// Dialer runs at most one lookup per name at a time, and falls back to the last known addresses if it fails. A stale
// address may belong to another host by now, so callers must verify the peer's identity. It is safe for concurrent use.
type Dialer struct {
	lookupHost func(ctx context.Context, host string) ([]string, error)
	dialIP     func(ctx context.Context, addr string) (net.Conn, error)

	mu      sync.Mutex
	lookups map[string]*lookup // the latest lookup for each name
}

// lookup is one DNS resolution of a name, either in flight or complete.
type lookup struct {
	started  time.Time
	previous []string
	done     chan struct{} // closed once the fields below are set

	ips       []string
	err       error
	backoff   time.Duration // 0 after a success
	refreshAt time.Time
}

// New returns a dialer that resolves names with lookupHost, and connects to IP:PORT with dialIP.
func New(
	lookupHost func(context.Context, string) ([]string, error),
	dialIP func(context.Context, string) (net.Conn, error),
) *Dialer {
	return &Dialer{lookupHost: lookupHost, dialIP: dialIP, lookups: make(map[string]*lookup)}
}

// Dial connects to HOST:PORT.
func (d *Dialer) Dial(ctx context.Context, addr string) (net.Conn, error) {
	host, port, _ := net.SplitHostPort(addr) // dialIP reports an invalid address
	if _, err := netip.ParseAddr(host); err == nil || host == "" {
		return d.dialIP(ctx, addr)
	}

	ips, err := d.resolve(ctx, host)
	for i, ip := range ips {
		conn, dialErr := d.dialWithShare(ctx, net.JoinHostPort(ip, port), len(ips)-i)
		if dialErr == nil {
			return conn, nil
		}
		err = cmp.Or(err, dialErr)
	}
	return nil, err
}

// dialWithShare divides the time until the deadline among the remaining addresses.
func (d *Dialer) dialWithShare(ctx context.Context, addr string, remaining int) (net.Conn, error) {
	if deadline, ok := ctx.Deadline(); ok && remaining > 1 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, time.Until(deadline)/time.Duration(remaining))
		defer cancel()
	}
	return d.dialIP(ctx, addr)
}

// resolve returns the last known addresses, along with the error of the latest lookup.
func (d *Dialer) resolve(ctx context.Context, host string) ([]string, error) {
	l := d.currentLookup(ctx, host)
	var slow <-chan time.Time
	if len(l.previous) > 0 && !l.isDone() {
		slow = time.After(freshWait - time.Since(l.started))
	}

	select {
	case <-l.done:
		return l.ips, l.err
	case <-slow:
		return l.previous, nil
	case <-ctx.Done():
		return nil, &net.DNSError{
			Name:      host,
			Err:       "no response from DNS yet",
			UnwrapErr: ctx.Err(),
			IsTimeout: true,
		}
	}
}

// currentLookup returns the running or recent lookup of a name, or else starts one.
func (d *Dialer) currentLookup(ctx context.Context, host string) *lookup {
	d.mu.Lock()
	defer d.mu.Unlock()

	last := d.lookups[host]
	switch {
	case last == nil:
		last = new(lookup)
	case !last.isDone() || time.Now().Before(last.refreshAt):
		return last
	}
	if len(d.lookups) >= maxNames {
		clear(d.lookups)
	}

	l := &lookup{started: time.Now(), previous: last.ips, done: make(chan struct{})}
	d.lookups[host] = l
	go func() {
		defer close(l.done)
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), lookupTimeout)
		defer cancel()

		l.ips, l.err = d.lookupHost(ctx, host)
		if len(l.ips) == 0 {
			l.ips = l.previous
			l.err = cmp.Or[error](l.err, &net.DNSError{Name: host, Err: "no addresses", IsNotFound: true})
			l.backoff = min(max(2*last.backoff, minInterval), maxInterval)
		}
		l.refreshAt = time.Now().Add(max(l.backoff, minInterval))
	}()
	return l
}

func (l *lookup) isDone() bool {
	select {
	case <-l.done:
		return true
	default:
		return false
	}
}
