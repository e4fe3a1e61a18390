//go:build memory && linux

package memory

import (
	"context"
	"fmt"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/poll"
)

func TestMain(m *testing.M) { os.Exit(cluster.Run(m)) }

const (
	// The load comes from loadHost. One well-behaved client runs there, and one on otherHost.
	loadHost  = "127.0.0.1"
	otherHost = "127.0.0.2"

	loadTimeout   = 3 * time.Minute
	probeTimeout  = time.Minute
	probeInterval = 50 * time.Millisecond
)

// A loadCase is one way to use a port carelessly.
type loadCase struct {
	name  string
	short bool // runs with -short, too
	// fill writes the data that load reads. The node restarts afterwards. It is optional.
	fill step
	// load fails if requests that have to complete do not. Its connections stay open after it returns.
	load step
	// probe returns the request of a well-behaved client on a host. It must always succeed.
	probe func(n *node, host string) func(context.Context) error
}

type step func(context.Context, *node) error

// TestMemory: a node stays within --max-memory and serves well-behaved clients, whatever a careless client does.
func TestMemory(t *testing.T) {
	limits := []int64{512, 2048, 256}
	cases := slices.Concat(nativeCases, leaseCases, etcdCases, httpCases, queueCases, lockCases, consulCases, zooKeeperCases)
	if testing.Short() {
		limits = limits[:1]
		cases = slices.DeleteFunc(cases, func(c loadCase) bool { return !c.short })
	}
	for _, limitMiB := range limits {
		t.Run(fmt.Sprint(limitMiB, "MiB"), func(t *testing.T) {
			for _, c := range cases {
				t.Run(c.name, func(t *testing.T) { c.run(t, limitMiB) })
			}
		})
	}
}

func (c loadCase) run(t *testing.T, limitMiB int64) {
	n := startNode(t, limitMiB)
	ctx, cancel := context.WithTimeout(t.Context(), loadTimeout)
	defer cancel()
	stopSampling := n.sampleMemory(cancel)
	defer func() {
		stopSampling()
		peak := n.peakMiB.Load()
		t.Logf("peak RSS: %d MiB", peak)
		if peak >= limitMiB {
			t.Errorf("the peak RSS is %d MiB, want less than %d MiB", peak, limitMiB)
		}
	}()

	if c.fill != nil {
		if err := c.fill(ctx, n); err != nil {
			t.Fatalf("fill: %v", err)
		}
		n.restart()
	}

	var probes sync.WaitGroup
	defer probes.Wait()
	defer cancel()
	served := map[string]*atomic.Int64{loadHost: {}, otherHost: {}}
	for _, host := range []string{loadHost, otherHost} {
		request := c.probe(n, host)
		if err := request(ctx); err != nil {
			t.Fatalf("the client on %s fails before the load: %v", host, err)
		}
		probes.Go(func() { runProbe(ctx, t, host, request, served[host]) })
	}

	if err := c.load(ctx, n); err != nil {
		t.Errorf("load: %v", err)
	}
	n.awaitSteadyMemory()

	// The end of the load would unblock a starved client, so each must first complete a request that it starts from now on.
	for host, count := range served {
		want := count.Load() + 2
		poll.Eventually(t, 2*probeTimeout, probeInterval, poll.True("a response to the client on "+host, func() bool {
			return count.Load() >= want || t.Failed() || ctx.Err() != nil
		}))
	}
}

// runProbe repeats a request until ctx is done, and counts the responses. The last request runs to its end, so that a hanging
// one is noticed.
func runProbe(ctx context.Context, t *testing.T, host string, request func(context.Context) error, served *atomic.Int64) {
	for notify.Pause(ctx, probeInterval) == nil {
		requestCtx, cancel := context.WithTimeout(t.Context(), probeTimeout)
		err := request(requestCtx)
		cancel()
		if err != nil {
			t.Errorf("the well-behaved client on %s fails: %v", host, err)
			return
		}
		served.Add(1)
	}
}
