package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/cmd/kvctl/bench"
)

const (
	manyKeysPrefix  = "many/"
	manyKeysClients = 256
	// manyKeysFileBytes is the size of a data file per key: nine keys share a page, and a checkpoint copies nearly all pages.
	manyKeysFileBytes = 2 * 4096 / 9
	// manyKeysNodeBytes is the memory limit of a node, of which the heap gets three quarters.
	manyKeysNodeBytes = 3 << 30

	wantedManyKeysRatio = 0.4
	wantedBytesPerPut   = 2000
	wantedRestartTime   = 10 * time.Second
)

// manyKeysNodeArgs fit three nodes with 5 million keys into a host with 24 GiB. --uncheckpointed-bytes is the default of a
// node with 16 GiB. --kvd-args overrides them.
var manyKeysNodeArgs = []string{"--history", "10s", "--uncheckpointed-bytes", "1Gi", "--max-memory", fmt.Sprint(manyKeysNodeBytes)}

// manyKeysOptions are the flags of the many-keys command.
type manyKeysOptions struct{ warmTime, coldTime time.Duration }

func (m *manyKeysOptions) addFlags(flags *flag.FlagSet) {
	flags.DurationVar(&m.warmTime, "warm-time", 10*time.Minute, "many-keys: how long to overwrite keys with the data files locked in the page cache")
	flags.DurationVar(&m.coldTime, "cold-time", 2*time.Minute, "many-keys: how long to overwrite keys after evicting the page cache")
}

// manyKeysRun holds the results of the many-keys command.
type manyKeysRun struct {
	options
	warm           overwriteResult
	slowestRestart time.Duration
	// lockErr is set if the files were not locked throughout. The run continues, because its other results are still valid.
	lockErr error
}

// runManyKeys compares uniform overwrites on two data sets, --keys keys and 100,000 keys, and measures crash recovery. It
// prints each result as soon as it is known.
func runManyKeys(ctx context.Context, o options) error {
	if o.manyKeys.warmTime < 10*time.Second || o.manyKeys.coldTime <= 0 {
		return errors.New("--warm-time must be at least 10s, and --cold-time must be positive")
	}
	if err := checkManyKeysMemory(o.keys); err != nil {
		return err
	}

	o.nodeArgs = slices.Concat(manyKeysNodeArgs, o.nodeArgs)
	fmt.Printf("%d nodes %v, %d shards, %d-byte keys, %d-byte values, %d clients\n", o.nodes, o.nodeArgs, o.shards, loadKeySize, bigValueSize, manyKeysClients)
	r := &manyKeysRun{options: o}

	// The host's speed drifts, so the reference is the mean of a run before and a run after.
	before, err := r.measureReference(ctx, "before")
	if err != nil {
		return err
	}
	if err := r.withLoadedCluster(ctx, "many", o.keys, func(k *kvd) error { return r.measureManyKeys(ctx, k) }); err != nil {
		return errors.Join(err, r.lockErr)
	}
	after, err := r.measureReference(ctx, "after")
	if err != nil {
		return errors.Join(err, r.lockErr)
	}

	ratio := r.warm.OpsPerSecond / ((before + after) / 2)
	fmt.Printf("\nwarm put rate: %.2f of the rate with %d keys (aim: at least %.2f)\n", ratio, hotKeyCount, wantedManyKeysRatio)
	fmt.Printf("written to a data file per put: %.0f bytes (aim: below %d)\n", r.warm.fileBytesPerPut, wantedBytesPerPut)
	fmt.Printf("slowest restart after kill -9: %s (aim: below %s)\n", r.slowestRestart, wantedRestartTime)

	met := ratio >= wantedManyKeysRatio && r.warm.fileBytesPerPut < wantedBytesPerPut && r.slowestRestart < wantedRestartTime
	if r.lockErr == nil && o.checkAims && !met {
		return errAimMissed
	}
	return r.lockErr
}

// checkManyKeysMemory fails early if the data files and the heaps cannot fit into memory.
func checkManyKeysMemory(keys int64) error {
	available, err := availableMemory()
	if err != nil {
		return err
	}
	if needed := clusterSize*(keys*manyKeysFileBytes+manyKeysNodeBytes/4*3) + pageLockReserve; needed > available {
		return fmt.Errorf("%d keys need %s of memory, but %s is available: free some memory or lower --keys", keys, formatMiB(needed), formatMiB(available))
	}
	return nil
}

// measureReference returns the put rate of a new cluster with few keys.
func (r *manyKeysRun) measureReference(ctx context.Context, name string) (rate float64, err error) {
	err = r.withLoadedCluster(ctx, name, hotKeyCount, func(k *kvd) error {
		return r.withLockedFiles(ctx, k, func() error {
			res, err := r.overwrite(ctx, k, "warm", hotKeyCount, r.manyKeys.warmTime/15)
			rate = res.OpsPerSecond
			return err
		})
	})
	return rate, err
}

// measureManyKeys measures puts and recovery, first with a warm and then with a cold page cache.
func (r *manyKeysRun) measureManyKeys(ctx context.Context, k *kvd) error {
	err := r.withLockedFiles(ctx, k, func() (err error) {
		r.warm, err = r.overwrite(ctx, k, "warm", r.keys, r.manyKeys.warmTime)
		if err != nil {
			return err
		}
		if err := r.measureRestart(ctx, k, "warm", nodes.kill); err != nil {
			return err
		}
		// Prevent checkpoints, so that the next start has the same log to replay.
		return k.nodes().kill()
	})
	if err != nil {
		return err
	}

	if err := r.measureRestart(ctx, k, "cold", func(nodes) error { return evictFromPageCache(k.dir()) }); err != nil {
		return err
	}
	_, err = r.overwrite(ctx, k, "cold", r.keys, r.manyKeys.coldTime)
	return err
}

func (r *manyKeysRun) measureRestart(ctx context.Context, k *kvd, cache string, stop func(nodes) error) error {
	elapsed, err := restart(ctx, k, stop)
	if err != nil {
		return err
	}
	r.slowestRestart = max(r.slowestRestart, elapsed)
	fmt.Printf("%d keys, %s: restart after kill -9 of all nodes in %s\n", r.keys, cache, elapsed)
	return nil
}

func (r *manyKeysRun) withLockedFiles(ctx context.Context, k *kvd, measure func() error) error {
	lock, err := lockDataFiles(ctx, k.nodes())
	if err != nil {
		return err
	}
	defer func() { r.lockErr = errors.Join(r.lockErr, lock.unlock()) }()
	return measure()
}

// withLoadedCluster starts a cluster, loads keys, and calls measure.
func (r *manyKeysRun) withLoadedCluster(ctx context.Context, name string, keys int64, measure func(*kvd) error) (err error) {
	dir := filepath.Join(r.dir, name)
	k, err := newKvd(r.options, dir, r.shards)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, k.nodes().kill(), r.removeUnlessKept(dir)) }()
	if err := launch(ctx, k, time.Second); err != nil {
		return err
	}

	t, err := k.connectTarget(false)
	if err != nil {
		return err
	}
	r.printProgress("loading %d keys\n", keys)
	res, err := bench.Run(ctx, &orderedLoader{Target: t}, loadEachOnce(manyKeysLoad(keys)))
	if err := errors.Join(err, t.close(), ctx.Err(), k.nodes().checkRunning()); err != nil {
		return err
	}
	fmt.Printf("%d keys loaded in %.0f s, %d errors %v\n", res.Ops, res.Seconds, res.Errors, res.ErrorSamples)

	if _, err := waitIdle(ctx, k); err != nil {
		r.printProgress("the load's checkpoints will count against the measurement: %v\n", err)
	}
	return measure(k)
}

func manyKeysLoad(keys int64) bench.Config {
	return bench.Config{
		Operation: bench.Put,
		Clients:   manyKeysClients,
		Prefix:    manyKeysPrefix,
		Keys:      int(keys),
		KeySize:   loadKeySize,
		ValueSize: bigValueSize,
	}
}

// orderedLoader replaces the keys of manyKeysLoad with the same keys in ascending order. That is the fastest way to load
// them, and leaves the pages 75% full.
type orderedLoader struct {
	bench.Target
	count atomic.Int64
}

func (l *orderedLoader) Put(ctx context.Context, _ string, value []byte) error {
	return l.Target.Put(ctx, fmt.Sprintf("%s%0*d", manyKeysPrefix, loadKeySize-len(manyKeysPrefix), l.count.Add(1)-1), value)
}

// evictFromPageCache evicts the files below dir, which no process may have mapped.
func evictFromPageCache(dir string) error {
	return filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err != nil || !d.Type().IsRegular() {
			return err
		}
		f, err := os.Open(path)
		if err != nil {
			return err
		}
		defer f.Close()
		// The kernel evicts only clean pages.
		return errors.Join(f.Sync(), unix.Fadvise(int(f.Fd()), 0, 0, unix.FADV_DONTNEED))
	})
}
