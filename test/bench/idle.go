package main

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"strings"
	"time"
)

const (
	// A cluster is quiet if its nodes together use less than quietCores during a quietWindow.
	quietWindow = 200 * time.Millisecond
	quietCores  = 0.4
	// idleTimeout is how long deferred work may take.
	idleTimeout = 2 * time.Minute
)

// waitIdle is waitQuiet with a margin for large data sets, whose background work can wait for the disk.
func waitIdle(ctx context.Context, sys system) (time.Duration, error) {
	return waitQuiet(ctx, sys, 2*time.Second)
}

// waitQuiet waits until the servers have been quiet for the given time and have no checkpoint left to write. It returns
// the CPU time of the deferred work that they did meanwhile.
func waitQuiet(ctx context.Context, sys system, quietTime time.Duration) (time.Duration, error) {
	var windows []cpuWindow
	var quiet time.Duration
	for began := time.Now(); time.Since(began) < idleTimeout; {
		w, err := sys.nodes().observeCPU(func() error { return pause(ctx, quietWindow) })
		if err != nil {
			return 0, err
		}

		windows = append(windows, w)
		quiet += w.elapsed
		if w.cores() >= quietCores {
			quiet = 0
		}
		if quiet < quietTime {
			continue
		}

		// Low CPU usage is not enough: kvd waits up to 2 s before a checkpoint, and pauses during it. The request falls
		// between two windows, so it does not count as deferred work.
		pending, err := hasPendingCheckpoint(ctx, sys)
		if err != nil || !pending {
			return cpuAboveIdle(windows), err
		}
	}
	return 0, fmt.Errorf("the servers are still busy after %v", idleTimeout)
}

// cpuWindow is the CPU time that some nodes used in a period.
type cpuWindow struct {
	elapsed, used time.Duration
	busiest       time.Duration // the largest share of one node
}

func (w cpuWindow) cores() float64 { return w.used.Seconds() / w.elapsed.Seconds() }

// observeCPU returns the CPU time that the nodes use while f runs. They must all be running.
func (ns nodes) observeCPU(f func() error) (cpuWindow, error) {
	before, err := ns.readCPU()
	if err != nil {
		return cpuWindow{}, err
	}
	if err := f(); err != nil {
		return cpuWindow{}, err
	}
	after, err := ns.readCPU()
	if err != nil {
		return cpuWindow{}, err
	}
	w := cpuWindow{elapsed: after.takenAt.Sub(before.takenAt)}
	for i := range ns {
		used := after.nodes[i] - before.nodes[i]
		w.used += used
		w.busiest = max(w.busiest, used)
	}
	return w, nil
}

// cpuAboveIdle adds up the windows without the cost of an idle cluster, for which it takes the quietest one.
func cpuAboveIdle(windows []cpuWindow) (total time.Duration) {
	idle := quietCores
	for _, w := range windows {
		idle = min(idle, w.cores())
	}
	for _, w := range windows {
		total += max(0, w.used-time.Duration(idle*float64(w.elapsed)))
	}
	return total
}

// waitCheckpointed waits until all writes are in the data files. Unlike waitQuiet, it works for clusters of any size.
func waitCheckpointed(ctx context.Context, sys system) error {
	ctx, cancel := context.WithTimeout(ctx, idleTimeout)
	defer cancel()
	for pause(ctx, quietWindow) == nil {
		if pending, err := hasPendingCheckpoint(ctx, sys); err != nil || !pending {
			return err
		}
	}
	return fmt.Errorf("wait for checkpoints: %w", ctx.Err())
}

// hasPendingCheckpoint reports whether a kvd node has writes that are not in its data files. etcd commits every 100 ms.
func hasPendingCheckpoint(ctx context.Context, sys system) (bool, error) {
	k, ok := sys.(*kvd)
	if !ok {
		return false, nil
	}
	for _, addr := range k.httpAddrs {
		bytes, err := scrapeSum(ctx, addr, "kvd_store_memtable_bytes")
		if err != nil || bytes > 0 {
			return true, err
		}
	}
	return false, nil
}

// scrapeSum returns the sum of a node's metric over all its labels.
func scrapeSum(ctx context.Context, addr, name string) (sum float64, err error) {
	ctx, cancel := context.WithTimeout(ctx, idleTimeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+addr+"/metrics", nil)
	if err != nil {
		return 0, err
	}
	req.Header.Set("Accept-Encoding", "identity")

	res, err := http.DefaultClient.Do(req)
	if err != nil {
		return 0, err
	}
	defer res.Body.Close()
	if res.StatusCode != http.StatusOK {
		return 0, fmt.Errorf("GET %s: %s", req.URL, res.Status)
	}

	text, err := io.ReadAll(res.Body)
	for line := range strings.Lines(string(text)) {
		if strings.HasPrefix(line, name+"{") || strings.HasPrefix(line, name+" ") {
			fields := strings.Fields(line)
			sum += parseFloat(fields[len(fields)-1])
		}
	}
	return sum, err
}
