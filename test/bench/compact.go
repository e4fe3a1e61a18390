package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/bench"
)

const (
	// pacedClients make pacedRate puts a second, which is less than either system can do. So the latency of these puts
	// shows how long they wait for other work.
	pacedRate    = 1000
	pacedClients = 64
	// idleHistoryTime is how long to measure before and after the compaction, and compactTime is how long to measure during
	// it. kvd only compacts history that is several seconds old.
	idleHistoryTime = 80 * time.Second
	compactTime     = 90 * time.Second
	// compactAfter is the time from the start of the second measurement to the compaction.
	compactAfter = 5 * time.Second
	// writesPerKey is how often each key is written before the measurement.
	writesPerKey = 3
)

// compactor deletes all history and frees its disk space.
type compactor interface {
	compact(ctx context.Context) error
}

func (k *kvd) compact(ctx context.Context) (err error) {
	c, err := client.New(client.Config{Endpoints: k.endpoints})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.Close()) }()
	_, err = c.Admin().Compact(ctx, client.Compaction{})
	return err
}

// compact also defragments the members, one after the other as etcd's manual recommends. Otherwise their files would
// not shrink.
func (e *etcd) compact(ctx context.Context) (err error) {
	t, err := e.connect(1, e.endpoints)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, t.close()) }()

	c := t.clients[0]
	st, err := c.Status(ctx, e.endpoints[0])
	if err != nil {
		return err
	}
	if _, err := c.Compact(ctx, st.Header.Revision, clientv3.WithCompactPhysical()); err != nil {
		return err
	}

	for _, endpoint := range e.endpoints {
		if _, err := c.Defragment(ctx, endpoint); err != nil {
			return err
		}
	}
	return nil
}

// runCompact measures how long puts wait while the history of a million keys is deleted, and how much disk space that
// frees.
func runCompact(ctx context.Context, o options) error {
	o.etcdQuota = loadQuota
	o.keys = min(o.keys, millionKeys)
	if o.quick {
		o.keys = min(o.keys, hotKeyCount)
	}
	t := markdownTable{{"system", "", "p50", "p99", "p99.9", "longest", "errors", "on disk, 3 nodes"}}
	for _, kind := range o.systemsOrDefault(etcdName, kvdName) {
		lines, err := compactSystem(ctx, o, kind)
		if err != nil {
			return fmt.Errorf("%s: %w", kind, err)
		}
		t = append(t, lines...)
	}
	fmt.Printf("\n%s keys of %d + %d bytes, each written %d times; %d puts/s, latency from when each was due\n\n",
		formatNumber(float64(o.keys)), loadKeySize, bigValueSize, writesPerKey, pacedRate)
	return t.print(os.Stdout)
}

func compactSystem(ctx context.Context, o options, kind string) (lines [][]string, err error) {
	dir := filepath.Join(o.dir, kind+"-compact")
	sys, err := newSystem(kind, o, dir, o.shards)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, sys.nodes().kill(), o.removeUnlessKept(dir)) }()
	if err := launch(ctx, sys, time.Second); err != nil {
		return nil, err
	}

	for range writesPerKey {
		if err := loadKeys(ctx, o, sys); err != nil {
			return nil, err
		}
	}
	if _, err := waitIdle(ctx, sys); err != nil {
		return nil, err
	}

	t, err := sys.connectTarget(false)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, t.close()) }()

	phase := func(label string, d time.Duration) error {
		cfg := bench.Config{
			Operation: bench.Put,
			Clients:   pacedClients,
			Rate:      pacedRate,
			Duration:  d,
			Prefix:    "load/",
			Keys:      int(o.keys),
			KeySize:   loadKeySize,
			ValueSize: bigValueSize,
		}
		res, err := bench.Run(ctx, t, cfg)
		if err != nil {
			return err
		}

		disk, err := diskUse(dir)
		if err != nil {
			return err
		}
		line := []string{
			kind, label, formatLatency(res.Latency.P50), formatLatency(res.Latency.P99), formatLatency(res.Latency.P999),
			formatLatency(res.Latency.Max), fmt.Sprint(res.Errors), formatMiB(disk),
		}
		o.printProgress("  %v\n", line)
		lines = append(lines, line)
		return errors.Join(ctx.Err(), sys.nodes().checkRunning())
	}

	if err := phase("before", idleHistoryTime); err != nil {
		return nil, err
	}

	compacted := make(chan error, 1)
	go func() {
		if err := pause(ctx, compactAfter); err != nil {
			compacted <- err
			return
		}
		began := time.Now()
		err := sys.(compactor).compact(ctx)
		o.printProgress("  %s: compacted in %v\n", kind, time.Since(began).Round(time.Millisecond))
		compacted <- err
	}()
	err = phase("while history is dropped", compactTime)
	err = errors.Join(err, <-compacted)
	if err != nil {
		return nil, err
	}

	return lines, phase("afterwards", idleHistoryTime)
}
