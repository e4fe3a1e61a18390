package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/bench"
)

const (
	growValueSize = 1024
	// Each putter, each writer of a watched prefix and the reader of ranges send a request per growInterval.
	growInterval = 100 * time.Millisecond
	growPutters  = 10
	// The first of the watchedPrefixes has no tag, so its watches need all shards.
	watchedPrefixes = 10
	listedPrefix    = "list/"
	// growWarmUp lets the clients connect, and the nodes write the checkpoint of the loaded keys.
	growWarmUp = 3 * time.Second
)

// growPauses is what the clients have noticed during a step.
type growPauses struct {
	// Failed counts failed requests, and watches that failed or received a wrong event.
	Failed     int64  `json:"failed"`
	FirstError string `json:"first_error,omitempty"`
	// PutMillis and RangeMillis are the longest latencies. WatchMillis is the longest time between two events of a watch,
	// which is growInterval at best.
	PutMillis   int64 `json:"longest_put_ms"`
	RangeMillis int64 `json:"longest_range_ms"`
	WatchMillis int64 `json:"longest_watch_gap_ms"`
}

// waitMeter records the longest wait of several callers. It is safe for concurrent use.
type waitMeter struct {
	mu      sync.Mutex // guards all below
	longest time.Duration
	waiting map[*time.Time]bool // start times of the waits in progress
}

// begin starts a wait, which lasts until end is called.
func (m *waitMeter) begin() (end func()) {
	began := time.Now()
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.waiting == nil {
		m.waiting = make(map[*time.Time]bool)
	}
	m.waiting[&began] = true
	return func() {
		m.mu.Lock()
		defer m.mu.Unlock()
		delete(m.waiting, &began)
		m.longest = max(m.longest, time.Since(began))
	}
}

// take returns the longest wait since its last call. It includes waits in progress, so a request that hangs is not missed.
func (m *waitMeter) take() time.Duration {
	m.mu.Lock()
	defer m.mu.Unlock()
	longest := m.longest
	for began := range m.waiting {
		longest = max(longest, time.Since(*began))
	}
	m.longest = 0
	return longest
}

// growLoad is a steady load of puts, untagged ranges and watches. Its clients know only the first nodes.
type growLoad struct {
	clients []*client.Client
	cancel  context.CancelFunc
	running sync.WaitGroup

	puts, ranges, watches waitMeter
	failed                failures
}

// startGrowLoad loads the keys, and starts the load.
func startGrowLoad(ctx context.Context, k *kvd, o scalingOptions) (*growLoad, error) {
	l := new(growLoad)
	ctx, l.cancel = context.WithCancel(ctx)
	if err := l.start(ctx, k, o); err != nil {
		return nil, errors.Join(err, l.stop())
	}
	return l, nil
}

func (l *growLoad) start(ctx context.Context, k *kvd, o scalingOptions) error {
	// Writers, the reader and each watcher have their own clients, as separate applications would.
	for range 2 + o.watchers {
		c, err := client.New(client.Config{Endpoints: k.endpoints})
		if err != nil {
			return err
		}
		l.clients = append(l.clients, c)
	}
	writer := kvdTarget{bench.Client{KV: l.clients[0]}}
	reader := kvdTarget{bench.Client{KV: l.clients[1]}}
	watchers := l.clients[2:]

	keys := o.growKeys()
	if err := storeGrowKeys(ctx, writer, keys); err != nil {
		return fmt.Errorf("load keys: %w", err)
	}

	value := randomValue(growValueSize)
	for range growPutters {
		l.repeat(ctx, &l.puts, func() error { return writer.Put(ctx, numberedKey(rand.IntN(keys)), value) })
	}
	l.repeat(ctx, &l.ranges, func() error { return readPrefix(ctx, reader, listedPrefix) })

	for i := range min(watchedPrefixes, o.watchers) {
		counter := 0
		l.repeat(ctx, &l.puts, func() error {
			counter++
			return writer.Put(ctx, watchedKey(i), []byte(strconv.Itoa(counter)))
		})
	}
	for i, c := range watchers {
		l.running.Go(func() { l.record(ctx, l.followCounter(ctx, c, watchedPrefix(i%watchedPrefixes))) })
	}

	if err := pause(ctx, growWarmUp); err != nil {
		return err
	}
	if warmUp := l.takePauses(); warmUp.Failed > 0 {
		return fmt.Errorf("%d requests failed during the warm-up, the first with %q", warmUp.Failed, warmUp.FirstError)
	}
	return nil
}

func (s *scalingOptions) growKeys() int { return s.dataMiB << 20 / growValueSize }

func watchedKey(i int) string { return watchedPrefix(i) + "counter" }

func watchedPrefix(i int) string {
	if i == 0 {
		return "watch/0/"
	}
	return fmt.Sprintf("watch/{%d}/", i)
}

// storeGrowKeys writes the numbered keys and the keys under listedPrefix.
func storeGrowKeys(ctx context.Context, t target, keys int) error {
	var names []string
	for i := range keys {
		names = append(names, numberedKey(i))
	}
	for i := range rangeKeys {
		names = append(names, fmt.Sprint(listedPrefix, i))
	}
	return storeKeys(ctx, t, names, randomValue(growValueSize))
}

// repeat sends a request per growInterval, one at a time, until ctx is done.
func (l *growLoad) repeat(ctx context.Context, meter *waitMeter, request func() error) {
	l.running.Go(func() {
		for wait := rand.N(growInterval); pause(ctx, wait) == nil; {
			next := time.Now().Add(growInterval)
			end := meter.begin()
			l.record(ctx, request())
			end()
			wait = time.Until(next)
		}
	})
}

// followCounter watches a prefix until ctx is done. It fails if an event is missing, repeated or out of order.
func (l *growLoad) followCounter(ctx context.Context, c *client.Client, prefix string) error {
	end := l.watches.begin()
	defer func() { end() }()
	last := 0
	for update, err := range c.Watch(ctx, client.Prefix(prefix)) {
		if err != nil {
			return fmt.Errorf("watch %s: %w", prefix, err)
		}
		for _, event := range update.Events {
			end()
			end = l.watches.begin()
			counter, err := strconv.Atoi(string(event.KV.Value))
			if err != nil || (last > 0 && counter != last+1) {
				l.record(ctx, fmt.Errorf("watch %s: received %q after %d", prefix, event.KV.Value, last))
			}
			last = counter
		}
	}
	return fmt.Errorf("watch %s: ended without an error", prefix)
}

// record counts a failure, unless the load is being stopped.
func (l *growLoad) record(ctx context.Context, err error) {
	if err != nil && ctx.Err() == nil {
		l.failed.add(err)
	}
}

// takePauses returns what the clients have noticed since its last call.
func (l *growLoad) takePauses() growPauses {
	p := growPauses{PutMillis: l.puts.take().Milliseconds(), RangeMillis: l.ranges.take().Milliseconds(), WatchMillis: l.watches.take().Milliseconds()}
	p.Failed, p.FirstError = l.failed.take()
	return p
}

// stop is idempotent.
func (l *growLoad) stop() (err error) {
	l.cancel()
	l.running.Wait()
	for _, c := range l.clients {
		err = errors.Join(err, c.Close())
	}
	l.clients = nil
	return err
}
