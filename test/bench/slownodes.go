package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/test/harness/proxy"
)

const (
	slowNodesRounds = 5
	// maxOutageOneNode and maxOutageTwoNodes are how many seconds kvd may be without a successful call while one node is
	// slow, or two of three. With two, kvd may also take twice as long as etcd. With one, no call may fail.
	maxOutageOneNode  = 4.0
	maxOutageTwoNodes = 5.0
)

// quickSlowNodes are the rows for --quick. In each of them, an earlier release failed as long as the disks were slow.
var quickSlowNodes = []string{"leader-500", "leader+follower-1100", "followers-1100"}

// slowNodes is a row of the table: some nodes are slow in one way.
type slowNodes struct {
	nodeSet string // one of slowSets
	slowness
}

// slowness is a way in which a node is slow.
type slowness struct {
	name, label string
	// needsProxies is set if the nodes have to reach each other through proxies.
	needsProxies bool
	// inject makes a node slow. The returned function must be called before the node is killed, and fails if the node was
	// not slow.
	inject func(sys system, victim int) (check func() error)
}

var (
	slowSets   = []string{"leader", "follower", "leader+follower", "followers"}
	slowDelays = []time.Duration{50 * time.Millisecond, 200 * time.Millisecond, 500 * time.Millisecond, 1100 * time.Millisecond, 3 * time.Second}
	// slowLeaders are measured only for the leader.
	slowLeaders = []slowness{
		slowDisk("tenth", "every tenth fdatasync +1100 ms", 1100*time.Millisecond, 10),
		repeatedPauses("paused", 600*time.Millisecond, time.Second),
		repeatedPauses("cpu", 95*time.Millisecond, 100*time.Millisecond), // like a container with a twentieth of a core
		slowNetwork("network", "+300 ms to and from the others", func(links *proxy.Links, node, other string) {
			links.Delay(node, other, 300*time.Millisecond)
			links.Delay(other, node, 300*time.Millisecond)
		}),
		slowNetwork("loss", "a third of what it sends to the others +200 ms, as if lost", func(links *proxy.Links, node, other string) {
			links.SetLoss(node, other, 3, 200*time.Millisecond)
		}),
	}
)

// slowDisk delays every n-th fdatasync.
func slowDisk(name, label string, delay time.Duration, n int) slowness {
	return slowness{
		name:  name,
		label: label,
		inject: func(sys system, victim int) func() error {
			node := sys.nodes()[victim]
			node.disk.SetDelay(delay, n)
			return func() error {
				if node.disk.Delayed() == 0 {
					return fmt.Errorf("no fdatasync of %s was delayed: %s", node.name, node.lastLog())
				}
				return nil
			}
		},
	}
}

// repeatedPauses pauses the process for a part of each period.
func repeatedPauses(name string, pause, period time.Duration) slowness {
	return slowness{
		name:  name,
		label: fmt.Sprintf("paused for %v of each %v", pause, period),
		inject: func(sys system, victim int) func() error {
			node := sys.nodes()[victim]
			stop := make(chan struct{})
			stopped := make(chan error)
			go func() {
				var err error
				for {
					select {
					case <-time.After(period - pause):
						err = errors.Join(err, node.suspend())
						time.Sleep(pause)
						err = errors.Join(err, node.resume())
					case <-stop:
						stopped <- err
						return
					}
				}
			}()

			return func() error {
				close(stop)
				return <-stopped
			}
		},
	}
}

// slowNetwork changes the links between the node and each other one.
func slowNetwork(name, label string, change func(links *proxy.Links, node, other string)) slowness {
	return slowness{
		name:         name,
		label:        label,
		needsProxies: true,
		inject: func(sys system, victim int) func() error {
			return sys.net().disturb(victim, change)
		},
	}
}

// missesAim reports whether kvd has missed an aim.
func (s slowNodes) missesAim(got, etcdPuts callResult) bool {
	if s.nodeSet == "leader" || s.nodeSet == "follower" {
		return got.failed > 0 || got.longestGap > maxOutageOneNode
	}
	return got.longestGap > max(maxOutageTwoNodes, 2*etcdPuts.longestGap)
}

func (s slowNodes) rowName() string { return s.nodeSet + "-" + s.name }

// slowIndexes returns the nodes with slow disks. leader and follower are nodes of the shard that all calls use.
func (s slowNodes) slowIndexes(leader, follower int) []int {
	switch s.nodeSet {
	case "leader":
		return []int{leader}
	case "follower":
		return []int{follower}
	case "leader+follower":
		return []int{leader, follower}
	default:
		return []int{follower, clusterSize - leader - follower}
	}
}

// selectSlowNodes returns the rows that the flag --only selects, by their names or their sets of nodes. Without the
// flag, it returns all rows.
func selectSlowNodes(only []string) (rows []*slowNodes, err error) {
	for _, nodeSet := range slowSets {
		for _, delay := range slowDelays {
			ms := delay.Milliseconds()
			rows = append(rows, &slowNodes{nodeSet, slowDisk(fmt.Sprint(ms), fmt.Sprintf("fdatasync +%d ms", ms), delay, 1)})
		}
	}
	for _, s := range slowLeaders {
		rows = append(rows, &slowNodes{"leader", s})
	}
	rows = slices.DeleteFunc(rows, func(row *slowNodes) bool {
		return len(only) > 0 && !slices.Contains(only, row.nodeSet) && !slices.Contains(only, row.rowName())
	})
	if len(rows) == 0 {
		return nil, errors.New("--only: there is no such row")
	}
	return rows, nil
}

// slowRun is one run of a row on a fresh cluster.
type slowRun struct {
	*slowNodes
	system string
}

// runSlowNodes measures calls while nodes are slow. The systems take turns, and --parallel clusters run at the same
// time.
func runSlowNodes(ctx context.Context, o options) error {
	if o.quick && len(o.onlyRows) == 0 {
		o.onlyRows = quickSlowNodes
	}
	rows, err := selectSlowNodes(o.onlyRows)
	if err != nil {
		return err
	}
	o.systems, o.rounds = o.systemsOrDefault(kvdName, etcdName), cmp.Or(o.rounds, slowNodesRounds)

	var (
		mu      sync.Mutex // guards results
		results = make(map[slowRun][][]callResult)
		runs    = make(chan slowRun)
		workers sync.WaitGroup
	)
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)

	for range o.parallel {
		workers.Go(func() {
			for r := range runs {
				got, err := r.measure(ctx, o, r.system)
				if err != nil {
					cancel(fmt.Errorf("%s, %s: %w", r.system, r.rowName(), err))
					return
				}
				o.printProgress("  %-4s %-20s %v\n", r.system, r.rowName(), got)
				for kind, c := range got {
					if c.err != nil {
						o.printProgress("    %s: %v\n", callKinds[kind], c.err)
					}
				}

				mu.Lock()
				results[r] = append(results[r], got)
				mu.Unlock()
			}
		})
	}

	for range o.rounds {
		for _, row := range rows {
			for _, system := range o.systems {
				select {
				case runs <- slowRun{row, system}:
				case <-ctx.Done():
				}
			}
		}
	}
	close(runs)
	workers.Wait()

	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	return reportSlowNodes(o, rows, results)
}

// reportSlowNodes prints a line for each row and system. With --check it returns errAimMissed if kvd missed the aim.
func reportSlowNodes(o options, rows []*slowNodes, results map[slowRun][][]callResult) error {
	t := markdownTable{append([]string{"slow nodes", "how", "system"}, callKinds...)}
	missed := false
	for _, row := range rows {
		etcdPuts, _ := medianResult(results[slowRun{row, etcdName}], 0)
		for _, system := range o.systems {
			line := []string{row.nodeSet, row.label, system}
			for kind := range callKinds {
				got, ok := medianResult(results[slowRun{row, system}], kind)
				switch {
				case !ok:
					line = append(line, "-")
				case system == kvdName && row.missesAim(got, etcdPuts):
					missed = true
					line = append(line, "missed: "+got.String())
				default:
					line = append(line, got.String())
				}
			}
			t = append(t, line)
		}
	}

	if err := t.print(os.Stdout); err != nil {
		return err
	}
	fmt.Printf("\nmedian time, failed/all, longest time without a success; medians of %d runs\n"+
		"missed: with one slow node, a call of kvd failed, or none succeeded for %g s; with two, none for %g s and for twice as long as etcd's puts\n",
		o.rounds, maxOutageOneNode, maxOutageTwoNodes)

	if o.checkAims && missed {
		return errAimMissed
	}
	return nil
}

// measure starts a cluster, makes some of its nodes slow for --fault-time, and returns the results of the calls during
// that time.
func (s slowNodes) measure(ctx context.Context, o options, kind string) (results []callResult, err error) {
	dir, err := os.MkdirTemp(o.dir, kind+"-")
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, o.removeUnlessKept(dir)) }()

	o.useProxies = s.needsProxies
	sys, err := launchSlowable(ctx, o, kind, dir)
	if sys != nil {
		defer func() {
			err = errors.Join(err, sys.nodes().kill())
			sys.net().close()
		}()
	}
	if err != nil {
		return nil, err
	}

	load, err := newMixedLoad(ctx, sys)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, load.close()) }()

	var checks []func() error
	results, err = load.run(ctx, o.faultTime, func() {
		for _, i := range s.slowIndexes(load.leader, load.follower) {
			checks = append(checks, s.inject(sys, i))
		}
	})
	for _, check := range checks {
		err = errors.Join(err, check())
	}
	if err != nil {
		return nil, err
	}
	return results, sys.nodes().checkRunning()
}

// startingCluster is locked while a cluster starts, so that two clusters do not choose the same free ports.
var startingCluster sync.Mutex

func launchSlowable(ctx context.Context, o options, kind, dir string) (system, error) {
	startingCluster.Lock()
	defer startingCluster.Unlock()
	sys, err := newSystem(kind, o, dir, o.shards)
	if err != nil {
		return nil, err
	}
	if k, ok := sys.(*kvd); ok {
		k.serveEtcdAndConsul()
	}
	for _, n := range sys.nodes() {
		n.slowable = true
	}
	return sys, launch(ctx, sys, 0)
}
