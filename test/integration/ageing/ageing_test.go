//go:build ageing

package ageing

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"runtime"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/embed"
	"github.com/kvd-io/kvd/server/gateway/web/diagnostics"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/test/harness/loopback"
)

const (
	sampleInterval = 10 * time.Second
	// waitTimeout only turns a hang into a failure.
	waitTimeout = 2 * time.Minute
)

// Three nodes serve all five APIs and a continuous backup for DURATION. No request fails, no alert fires, and all sizes level
// off. The retentions must fill first, so a run of less than ten minutes may mistake the warm-up for a leak.
func TestAgeing(t *testing.T) {
	duration, err := time.ParseDuration(cmp.Or(os.Getenv("DURATION"), "15m"))
	if err != nil || duration < time.Minute {
		t.Fatalf("DURATION is %q, want a duration of at least 1m", os.Getenv("DURATION"))
	}
	c := startCluster(t)

	var running sync.WaitGroup
	defer running.Wait()
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	startLoad(ctx, t, c, &running)
	running.Go(func() {
		if err := c.backUp(ctx); ctx.Err() == nil {
			t.Errorf("the backup has stopped: %v", err)
		}
	})

	gauges := c.gauges(ctx)
	samples := make([][]int64, len(gauges))
	var pending pendingAlerts
	for began := time.Now(); time.Since(began) < duration || len(samples[0]) < 5; {
		time.Sleep(sampleInterval)
		line := time.Since(began).Round(time.Second).String()
		for i, g := range gauges {
			size, err := g.read()
			if err != nil {
				t.Fatalf("read %s: %v", g.name, err)
			}
			samples[i] = append(samples[i], size)
			line += fmt.Sprintf(" %s=%d", g.name, size)
		}
		t.Log(line)

		for _, alert := range pending.observe(c.findings(t)) {
			t.Errorf("%s fires", alert)
		}
	}

	for i, g := range gauges {
		if err := checkLevelsOff(samples[i], g.slack); err != nil {
			t.Errorf("%s %v", g.name, err)
		}
	}
}

type cluster struct {
	dir       string
	nodes     []server.Config
	endpoints []string
	client    *client.Client
}

// startCluster starts nodes whose retentions the load fills within minutes instead of hours.
func startCluster(t *testing.T) *cluster {
	retention := shard.DefaultRetention
	retention.LogBytes = 1 << 20
	retention.LogEntries = 512
	retention.LogMinEntries = 64
	retention.Dedupe = time.Minute
	retention.History = time.Minute

	const nodes, portsPerNode = 3, 6
	c, peers := &cluster{dir: t.TempDir()}, map[string]string{}
	ports := loopback.Free(t, nodes*portsPerNode)
	for i := range nodes {
		name, addrs := fmt.Sprint("n", i+1), ports[i*portsPerNode:]
		peers[name] = addrs[1]
		c.endpoints = append(c.endpoints, addrs[0])
		c.nodes = append(c.nodes, server.Config{
			Name:            name,
			DataDir:         filepath.Join(c.dir, name),
			ListenClient:    addrs[0],
			ListenPeer:      addrs[1],
			ListenHTTP:      addrs[2],
			ListenEtcd:      addrs[3],
			ListenConsul:    addrs[4],
			ListenZooKeeper: addrs[5],
			InitialCluster:  peers,
			Shards:          2,
			HTTPKeys:        true,
			Retention:       retention,
			ScrubInterval:   10 * time.Second,
			MaxMemory:       1 << 30,
			Registry:        prometheus.NewRegistry(),
			Logger:          slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelError})),
		})
	}

	var opened []*embed.Node
	for _, cfg := range c.nodes {
		n, err := embed.Open(t.Context(), cfg)
		noError(t, err)
		t.Cleanup(func() { noError(t, n.Close(context.Background())) })
		opened = append(opened, n)
	}
	deadline := time.Now().Add(waitTimeout)
	for _, n := range opened {
		t.Cleanup(n.CloseGateways)
		for err := n.Ready(); err != nil; err = n.Ready() {
			if time.Now().After(deadline) {
				t.Fatal(err)
			}
			time.Sleep(100 * time.Millisecond)
		}
	}

	var err error
	c.client, err = client.New(client.Config{Endpoints: c.endpoints, Timeout: waitTimeout})
	noError(t, err)
	t.Cleanup(func() { c.client.Close() })
	return c
}

func (c *cluster) backUp(ctx context.Context) error {
	dir := filepath.Join(c.dir, "backup")
	return archive.New(archive.FolderStore(dir)).Follow(ctx, c.client, archive.FollowOptions{
		Location:  dir,
		BaseEvery: time.Minute,
		Retention: time.Minute,
	})
}

// findings returns the alerts whose conditions hold, as kvctl check health finds them.
func (c *cluster) findings(t *testing.T) (alerts []string) {
	health, err := c.client.Admin().Health(t.Context())
	noError(t, err)
	state := diagnostics.Cluster{Health: health}
	state.ReadDetails(t.Context(), c.client.Admin(), waitTimeout)
	if len(state.Nodes) != len(c.nodes) {
		t.Errorf("got the metrics of %d nodes, want %d", len(state.Nodes), len(c.nodes))
	}

	for _, f := range diagnostics.FindProblems(&state) {
		t.Log(f.Alert, f.Affected)
		alerts = append(alerts, f.Alert)
	}
	return alerts
}

// gauge is a size that must level off, summed over all nodes.
type gauge struct {
	name  string
	slack int64 // see checkLevelsOff
	read  func() (int64, error)
}

// gauges has slacks that a leak of one goroutine, file, key or lease per round of any workload exceeds severalfold.
func (c *cluster) gauges(ctx context.Context) []gauge {
	return []gauge{
		{"heapKiB", 1024, liveHeapKiB},
		{"goroutines", 20, func() (int64, error) { return int64(runtime.NumGoroutine()), nil }},
		{"openFiles", 10, func() (int64, error) { return count(os.ReadDir("/dev/fd")) }},
		{"leases", 20, func() (int64, error) { return count(c.client.Leases(ctx)) }},
		{"keys", 30, func() (int64, error) { return c.countKeys(ctx) }},
		{"series", 30, c.countSeries},
		{"dataKiB", 1024, func() (int64, error) { return c.sizeKiB("n*/shard-*") }},
		{"logKiB", 2048, func() (int64, error) { return c.sizeKiB("n*/log") }},
		{"backupKiB", 128, func() (int64, error) { return c.sizeKiB("backup") }},
	}
}

func count[T any](items []T, err error) (int64, error) { return int64(len(items)), err }

func liveHeapKiB() (int64, error) {
	// The second collection empties the pools.
	runtime.GC()
	runtime.GC()
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	return int64(stats.HeapAlloc >> 10), nil
}

func (c *cluster) countKeys(ctx context.Context) (keys int64, _ error) {
	for _, err := range c.client.Range(ctx, client.IncludeReserved(), client.KeysOnly()) {
		if err != nil {
			return 0, err
		}
		keys++
	}
	return keys, nil
}

func (c *cluster) countSeries() (series int64, _ error) {
	for _, n := range c.nodes {
		families, err := n.Registry.Gather()
		if err != nil {
			return 0, err
		}
		for _, f := range families {
			series += int64(len(f.Metric))
		}
	}
	return series, nil
}

// sizeKiB returns the disk usage of the directories that match a pattern. Their files may vanish at any time.
func (c *cluster) sizeKiB(pattern string) (int64, error) {
	dirs, err := filepath.Glob(filepath.Join(c.dir, pattern))
	if len(dirs) == 0 {
		return 0, cmp.Or(err, fs.ErrNotExist)
	}

	var size int64
	add := func(_ string, info fs.FileInfo, err error) error {
		if errors.Is(err, fs.ErrNotExist) {
			return nil
		}
		if err == nil {
			size += info.Sys().(*syscall.Stat_t).Blocks * 512 // data files are sparse
		}
		return err
	}
	for _, dir := range dirs {
		if err := filepath.Walk(dir, add); err != nil {
			return 0, err
		}
	}
	return size >> 10, nil
}

func noError(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
