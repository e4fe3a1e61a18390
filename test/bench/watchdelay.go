package main

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/bench"
)

const (
	// clockError is the error of one node's clock.
	clockError = 10 * time.Second
	// writesPerShard is the number of writes to each shard, with a pause of delayPause between them.
	writesPerShard      = 200
	quickWritesPerShard = 50
	delayPause          = 10 * time.Millisecond
	// loadPutsPerSecond is the number of puts a second to all shards in the measurements with load.
	loadPutsPerSecond = 500
)

// runDelays measures how much later an event arrives at a watch of all shards than at a watch of only the event's
// shard. The measurement is repeated with one wrong clock, and each time with and without load on the other shards.
func runDelays(ctx context.Context, o options) (err error) {
	dir := filepath.Join(o.dir, "watch-delay")
	k, err := newKvd(o, dir, o.shards)
	if err != nil {
		return err
	}
	clocks, err := k.addClocks(o.kvdFaultsBinary)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, k.nodes().kill(), o.removeUnlessKept(dir)) }()
	if err := launch(ctx, k, 0); err != nil {
		return err
	}

	writes := writesPerShard
	if o.quick {
		writes = quickWritesPerShard
	}

	t := markdownTable{{"clock of one node", "other shards", "events", "p50", "p99", "longest", "a put to them: p50", "p99", "longest"}}
	for _, off := range []time.Duration{0, clockError, -clockError} {
		if err := setClock(clocks[0], off); err != nil {
			return err
		}
		for _, load := range []float64{0, loadPutsPerSecond} {
			delays, puts, err := measureDelays(ctx, k, writes, load)
			if err != nil {
				return err
			}

			quantile := func(share float64) string {
				return delays[int(share*float64(len(delays)-1))].Round(10 * time.Microsecond).String()
			}
			line := []string{fmt.Sprintf("%+v", off), "idle", fmt.Sprint(len(delays)), quantile(0.5), quantile(0.99), quantile(1), "", "", ""}
			if load > 0 {
				line[1] = fmt.Sprintf("%.0f puts/s", load)
				for i, us := range []float64{puts.Latency.P50, puts.Latency.P99, puts.Latency.Max} {
					line[6+i] = time.Duration(us * float64(time.Microsecond)).Round(10 * time.Microsecond).String()
				}
			}
			t = append(t, line)
		}
	}

	fmt.Printf("\nhow much later an event comes to a watch of all shards than to one of its shard alone\n\n")
	return t.print(os.Stdout)
}

// errLoadOver is reported if the load ended early without an error.
var errLoadOver = errors.New("it was too short")

// envClock is read by a kvd that was built with the tag faults. It names a file with the error of the node's wall
// clock: 8 bytes, in nanoseconds.
const envClock = "FAULTS_CLOCK"

// addClocks gives each node a clock that can be wrong, and returns the files that control the clocks.
func (k *kvd) addClocks(binary string) (clocks []string, err error) {
	for i, n := range k.processes {
		path := filepath.Join(k.root, k.names[i]+".clock")
		if err := setClock(path, 0); err != nil {
			return nil, err
		}
		n.binary = binary
		n.env = append(n.env, envClock+"="+path)
		clocks = append(clocks, path)
	}
	return clocks, nil
}

// measureDelays writes to one shard after the other. It returns the sorted delays, and the result of the load's puts.
func measureDelays(ctx context.Context, k *kvd, writes int, load float64) ([]time.Duration, bench.Result, error) {
	probes, err := k.probes(ctx)
	if err != nil {
		return nil, bench.Result{}, err
	}

	ctx, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	defer running.Wait()
	defer cancel()

	failed := make(chan error, 1)
	var puts bench.Result
	if load > 0 {
		t, err := k.connectTarget(false)
		if err != nil {
			return nil, bench.Result{}, err
		}
		cfg := hotLoad(bench.Put, 64)
		cfg.Rate, cfg.Duration = load, time.Hour
		running.Go(func() {
			var err error
			puts, err = bench.Run(ctx, t, cfg)
			failed <- errors.Join(err, t.close())
		})
	}

	var delays []time.Duration
	for _, p := range probes {
		shardDelays, err := measureKeyDelays(ctx, k, p.key, writes)
		if err != nil {
			return nil, bench.Result{}, err
		}
		delays = append(delays, shardDelays...)
		select {
		case err := <-failed:
			return nil, bench.Result{}, fmt.Errorf("the load ended early: %w", cmp.Or(err, context.Cause(ctx), errLoadOver))
		default:
		}
	}

	cancel()
	running.Wait()
	slices.Sort(delays)
	return delays, puts, nil
}

// measureKeyDelays writes to one key. For each write it returns how much later a watch of all keys received the event than a
// watch of this key.
func measureKeyDelays(ctx context.Context, k *kvd, key string, writes int) (delays []time.Duration, err error) {
	ctx, cancel := context.WithCancel(ctx)
	var watching sync.WaitGroup
	var watches [2]*eventTimes
	defer watching.Wait()
	defer cancel()

	for i, o := range []client.WatchOption{client.Key(key), client.Prefix("")} {
		c, openErr := client.New(client.Config{Endpoints: k.endpoints})
		if openErr != nil {
			return nil, openErr
		}
		defer func() { err = errors.Join(err, c.Close()) }()
		a := &eventTimes{key: key, receiveTimes: make(map[uint64]time.Time), arrived: make(chan struct{}, 1), ended: make(chan error, 1)}
		watches[i] = a
		watching.Go(func() { a.ended <- a.watchEvents(ctx, c, o) })
	}

	writer, err := client.New(client.Config{Endpoints: k.endpoints})
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, writer.Close()) }()

	for bothWatching := false; !bothWatching; { // until both watches have started
		kv, err := writer.Put(ctx, key, nil)
		if err != nil {
			return nil, err
		}
		bothWatching = true
		for _, a := range watches {
			bothWatching = a.waitForRevision(kv.Revision, time.Second) == nil && bothWatching
		}
	}

	for range writes {
		kv, err := writer.Put(ctx, key, nil)
		if err != nil {
			return nil, err
		}
		for _, a := range watches {
			if err := a.waitForRevision(kv.Revision, eventWait); err != nil {
				return nil, err
			}
		}
		delays = append(delays, watches[1].receivedAt(kv.Revision).Sub(watches[0].receivedAt(kv.Revision)))
		if err := pause(ctx, delayPause); err != nil {
			return nil, err
		}
	}
	return delays, nil
}

// eventTimes records when a watch received the revisions of a key.
type eventTimes struct {
	key     string
	arrived chan struct{} // has a value if an event has arrived since the last check; capacity 1
	ended   chan error    // receives the result of the watch

	mu           sync.Mutex // guards the field below
	receiveTimes map[uint64]time.Time
}

func (a *eventTimes) watchEvents(ctx context.Context, c *client.Client, o client.WatchOption) error {
	for u, err := range c.Watch(ctx, o) {
		if err != nil {
			return err
		}

		now := time.Now()
		for _, e := range u.Events {
			if e.KV.Key != a.key {
				continue
			}
			a.mu.Lock()
			a.receiveTimes[e.KV.ModRevision] = now
			a.mu.Unlock()
			select {
			case a.arrived <- struct{}{}:
			default:
			}
		}
	}
	return nil
}

// waitForRevision waits until the watch has received a revision.
func (a *eventTimes) waitForRevision(revision uint64, limit time.Duration) error {
	timeout := time.After(limit)
	for a.receivedAt(revision).IsZero() {
		select {
		case <-a.arrived:
		case err := <-a.ended:
			return fmt.Errorf("a watch ended early: %w", err)
		case <-timeout:
			return fmt.Errorf("an event did not arrive within %v", limit)
		}
	}
	return nil
}

func (a *eventTimes) receivedAt(revision uint64) time.Time {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.receiveTimes[revision]
}

// setClock sets the offset of a clock.
func setClock(path string, offset time.Duration) error {
	f, err := os.OpenFile(path, os.O_CREATE|os.O_WRONLY, 0o600) // do not truncate the file, because the node has mapped it
	if err != nil {
		return err
	}
	_, err = f.WriteAt(binary.NativeEndian.AppendUint64(nil, uint64(offset)), 0)
	return errors.Join(err, f.Close())
}
