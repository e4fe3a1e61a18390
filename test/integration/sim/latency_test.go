package sim

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/test/harness/memnet"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// A latency can be decoded into steps, because the syncs of an operation add up to less than a round trip, and its batching
// timers to less than a sync.
const (
	latencyRoundTrip = 40 * time.Millisecond
	latencySync      = 7 * time.Millisecond
)

// latencyIdleTime outlasts what an operation leaves behind: lazy resolves, and revisions that are closed a second ahead.
const latencyIdleTime = 1200 * time.Millisecond

const latencyPage = "docs/using/latency.md"

// TestLatencyTable: each operation takes exactly the round trips and sequential syncs that the manual states.
func TestLatencyTable(t *testing.T) {
	cells := readLatencyTable(t)
	operations := map[string]latencyOperations{
		"Go":        goLatencyOperations(),
		"HTTP":      httpLatencyOperations(noKeys),
		"keyed":     httpLatencyOperations(warmKeys),
		"cold":      httpLatencyOperations(coldKeys),
		"own key":   httpLatencyOperations(arbitraryKeys),
		"etcd":      etcdLatencyOperations(),
		"Consul":    consulLatencyOperations(),
		"ZooKeeper": zooKeeperLatencyOperations(),
	}

	synctest.Test(t, func(t *testing.T) {
		l := startLatencyLab(t)
		defer l.cluster.Close()
		for _, cell := range cells {
			prepare := operations[cell.api][cell.operation]
			if prepare == nil {
				t.Fatalf("%s lists %q for %s, which the test does not measure", latencyPage, cell.operation, cell.api)
			}
			delete(operations[cell.api], cell.operation)
			l.checkCell(cell, prepare)
		}

		for api, unlisted := range operations {
			for operation := range unlisted {
				t.Errorf("%s does not list %q for %s", latencyPage, operation, api)
			}
		}
	})
}

// TestWatchLatencyWithManyShards: a watch of all shards takes no further round trip if each node leads several of them.
func TestWatchLatencyWithManyShards(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Nodes: 3, Shards: 6, Latency: latencyRoundTrip / 2})
		defer c.Close()
		c.WaitReady(time.Minute, c.Names()...)
		time.Sleep(15 * time.Second) // leaders move to their preferred nodes
		l := &latencyLab{t: t, cluster: c}
		defer l.cleanUp()

		probe := l.probeWatch("app/")
		latencies := make([]time.Duration, 11)
		for i := range latencies {
			time.Sleep(latencyIdleTime)
			latencies[i] = probe()
		}
		slices.Sort(latencies)
		if median := latencies[len(latencies)/2]; median >= 5*latencyRoundTrip {
			t.Errorf("got the latencies %v, want a median of 4 round trips of %v", latencies, latencyRoundTrip)
		}
	})
}

// latencyCell is a cell of the table in the manual.
type latencyCell struct {
	operation, api string
	steps          []string // alternatives, in the format of formatSteps
}

func readLatencyTable(t *testing.T) (cells []latencyCell) {
	page, err := os.ReadFile("../../../" + latencyPage)
	if err != nil {
		t.Fatal(err)
	}

	var rows [][]string
	for line := range strings.Lines(string(page)) {
		if strings.HasPrefix(line, "| ") {
			row := strings.Split(line, "|")[1:]
			for i := range row {
				row[i] = strings.TrimSpace(row[i])
			}
			rows = append(rows, row)
		}
	}

	for _, row := range rows[1:] {
		for column, text := range row {
			if column > 0 && text != "" {
				cells = append(cells, latencyCell{operation: row[0], api: rows[0][column], steps: strings.Split(text, " or ")})
			}
		}
	}
	return cells
}

// formatSteps expresses a latency in round trips and syncs, such as "2R+S".
func formatSteps(latency time.Duration) string {
	var terms []string
	add := func(count time.Duration, unit string) {
		switch {
		case count == 1:
			terms = append(terms, unit)
		case count > 1:
			terms = append(terms, fmt.Sprint(int(count), unit))
		}
	}
	add(latency/latencyRoundTrip, "R")
	add(latency%latencyRoundTrip/latencySync, "S")
	return strings.Join(terms, "+")
}

// latencyProbe runs an operation once, and returns its latency.
type latencyProbe func() time.Duration

// latencyOperations prepares the probes of one API, by the name of their row. Each gets an unused key.
type latencyOperations map[string]func(l *latencyLab, key string) latencyProbe

// latencyLab is an idle cluster whose two shards have different leaders. The third node is the gateway, so no latency depends
// on the shard of a key.
type latencyLab struct {
	t        *testing.T
	cluster  *Cluster
	layout   *client.Map
	gateway  string
	keys     atomic.Int64
	cleanups []func() // of the current cell
}

func startLatencyLab(t *testing.T) *latencyLab {
	c := Start(t, Config{
		Nodes:     3,
		Shards:    2,
		Latency:   latencyRoundTrip / 2,
		SyncDelay: latencySync,
		Traffic:   new(memnet.Traffic),
		Etcd:      true,
		Consul:    true,
		ZooKeeper: true,
	})
	c.WaitReady(time.Minute, c.Names()...)
	time.Sleep(15 * time.Second) // leaders move to their preferred nodes

	l := &latencyLab{t: t, cluster: c}
	cl := l.newClient()
	defer cl.Close()
	poll.Eventually(t, 5*time.Minute, time.Second, poll.True("the shards have different leaders", func() bool {
		var err error
		l.layout, err = cl.Admin().ClusterMap(t.Context())
		l.check(err)
		others := slices.DeleteFunc(c.Names(), func(name string) bool { return name == l.layout.Leaders[1] || name == l.layout.Leaders[2] })
		l.gateway = others[0]
		return len(others) == 1
	}))
	return l
}

// checkCell repeats an operation until the runs that agree with the manual outnumber the others. A single run proves nothing,
// because it can meet background work, such as the checkpoint of a lease.
func (l *latencyLab) checkCell(cell latencyCell, prepare func(*latencyLab, string) latencyProbe) {
	const (
		requiredLead = 3
		maxRuns      = 60
	)
	defer l.cleanUp()
	probe := prepare(l, l.newKey())
	probe() // opens connections and streams

	runsBySteps := make(map[string]int)
	lead := 0
	for run := range maxRuns {
		// The pause varies, so that the runs cannot fall into step with periodic work.
		time.Sleep(latencyIdleTime + time.Duration(run)*37*time.Millisecond)
		steps := formatSteps(probe())
		runsBySteps[steps]++
		if slices.Contains(cell.steps, steps) {
			lead++
		} else {
			lead--
		}
		if lead == requiredLead {
			l.t.Logf("%s, %s: %v", cell.api, cell.operation, runsBySteps)
			return
		}
	}
	l.t.Errorf("%s, %s: got the runs %v, want %v as in %s", cell.api, cell.operation, runsBySteps, cell.steps, latencyPage)
}

func (l *latencyLab) onCleanup(f func()) { l.cleanups = append(l.cleanups, f) }

func (l *latencyLab) cleanUp() {
	for _, f := range slices.Backward(l.cleanups) {
		f()
	}
	l.cleanups = nil
}

func (l *latencyLab) check(err error) {
	l.t.Helper()
	if err != nil {
		l.t.Fatal(err)
	}
}

// must checks the error of a call whose result is not needed.
func (l *latencyLab) must(_ any, err error) {
	l.t.Helper()
	l.check(err)
}

func (l *latencyLab) newKey() string { return fmt.Sprint("k", l.keys.Add(1), "x") }

// keyOnOtherShard returns an unused key that is not on the shard of key.
func (l *latencyLab) keyOnOtherShard(key string) string {
	for {
		other := l.newKey()
		if l.layout.Owners[slot.Of([]byte(other))] != l.layout.Owners[slot.Of([]byte(key))] {
			return other
		}
	}
}

func (*latencyLab) measure(operation func()) time.Duration {
	start := time.Now()
	operation()
	return time.Since(start)
}

// probe returns a probe that measures all of operation.
func (l *latencyLab) probe(operation func()) latencyProbe {
	return func() time.Duration { return l.measure(operation) }
}

// measureWakeup lets wait block, and returns the time from the start of wake until wait returns.
func (*latencyLab) measureWakeup(wait, wake func()) time.Duration {
	woken := make(chan time.Time, 1)
	go func() {
		defer func() { woken <- time.Now() }()
		wait()
	}()
	time.Sleep(14 * latencyRoundTrip)

	start := time.Now()
	wake()
	return (<-woken).Sub(start)
}

// latencyLocker blocks until it holds a lock.
type latencyLocker func() (unlock func())

// probeLock measures the acquisition of a free lock.
func (l *latencyLab) probeLock(lock latencyLocker) latencyProbe {
	return func() time.Duration {
		start := time.Now()
		unlock := lock()
		defer unlock()
		return time.Since(start)
	}
}

// probeHandoff passes a lock back and forth.
func (l *latencyLab) probeHandoff(holder, waiter latencyLocker) latencyProbe {
	unlock := holder()
	return func() time.Duration {
		holder, waiter = waiter, holder
		return l.measureWakeup(func() { unlock = holder() }, unlock)
	}
}

// latencyQueue is one client of a queue.
type latencyQueue struct {
	push func()
	pop  func() (id string)
	ack  func(id string)
}

func (ops latencyOperations) addQueue(open func(l *latencyLab, name string) latencyQueue) {
	for i, operation := range []string{"push", "pop", "ack"} {
		ops[operation] = func(l *latencyLab, name string) latencyProbe {
			q := open(l, name)
			return func() time.Duration {
				var id string
				return []time.Duration{l.measure(q.push), l.measure(func() { id = q.pop() }), l.measure(func() { q.ack(id) })}[i]
			}
		}
	}

	ops["push, until a waiting consumer has it"] = func(l *latencyLab, name string) latencyProbe {
		producer, consumer := open(l, name), open(l, name)
		return func() time.Duration {
			var id string
			latency := l.measureWakeup(func() { id = consumer.pop() }, producer.push)
			consumer.ack(id)
			return latency
		}
	}
}
