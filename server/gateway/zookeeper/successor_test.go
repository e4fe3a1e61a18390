package zookeeper

import (
	"context"
	"math"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/internal/mirror"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// takeOver replaces the old cluster, and returns the gateways of its successor. It calls lastWrites at the point from which
// writes may be lost.
type takeOver func(old, empty *simGateways, lastWrites func()) (*simGateways, error)

func takeOverByRestore(old, empty *simGateways, lastWrites func()) (*simGateways, error) {
	ctx, store := old.t.Context(), archive.New(archive.FolderStore(old.t.TempDir()))
	base, err := store.Create(ctx, archive.NewClusterSource(old.cluster.Connect("backup", client.Config{})), archive.CreateOptions{})
	if err != nil {
		return nil, err
	}
	lastWrites()

	empty.servers["n1"].Close()
	target := empty.cluster.Connect("restore", client.Config{})
	for range 2 { // the second restore finds that it is done
		if _, err := store.Restore(ctx, target, base, archive.RestoreOptions{}); err != nil {
			return nil, err
		}
	}
	empty.start("n1", Config{})
	return empty, nil
}

func takeOverByPromotion(planned bool) takeOver {
	return func(old, empty *simGateways, lastWrites func()) (*simGateways, error) {
		source, target := old.cluster.Connect("mirror", client.Config{}), empty.cluster.Connect("mirror", client.Config{})
		following, stop := context.WithCancel(old.t.Context())
		defer stop()
		go func() { _ = mirror.Follow(following, source, target, mirror.Options{}) }()
		time.Sleep(2 * time.Second)

		options := mirror.PromoteOptions{Source: source}
		if !planned {
			options = mirror.PromoteOptions{}
			stop()
		}
		lastWrites()
		_, err := mirror.Promote(old.t.Context(), target, options)
		return empty, err
	}
}

func takeOverByRecovery(old, _ *simGateways, lastWrites func()) (*simGateways, error) {
	time.Sleep(time.Second)
	old.servers["n1"].Close()
	old.cluster.StopNode("n1")
	lastWrites()
	for _, name := range old.cluster.NamesExcept("n1") {
		old.servers[name].Close()
		old.cluster.Crash(name)
	}
	old.cluster.StartNode("n1")
	old.start("n1", Config{})
	time.Sleep(10 * time.Second)

	operator := old.cluster.Connect("operator", client.Config{Timeout: time.Minute}).Admin()
	plan, err := operator.PlanRecovery(old.t.Context())
	if err != nil {
		return nil, err
	}
	return old, operator.Recover(old.t.Context(), plan)
}

// A successor cluster does not reuse the sequence numbers of lost writes. It skips numbers only once, only in znodes that it has
// inherited, and not after a planned switchover.
func TestSuccessorSequences(t *testing.T) {
	for name, test := range map[string]struct {
		takeOver takeOver
		skipped  int32
	}{
		"restore":    {takeOverByRestore, sequenceGap},
		"failover":   {takeOverByPromotion(false), sequenceGap},
		"recovery":   {takeOverByRecovery, sequenceGap},
		"switchover": {takeOverByPromotion(true), 1},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				old, empty := startSimGateways(t, sim.Config{Nodes: 3, Shards: 1}), startSimGateways(t, sim.Config{Nodes: 1, Shards: 1})
				defer old.close()
				defer empty.close()
				c := old.dial("n2", nil)
				for _, path := range []string{"/childless", "/queue", "/queue/a", "/lock", "/lock/a"} {
					c.mustExecute(newCreateWrite(path, "", 0))
				}

				successor, err := test.takeOver(old, empty, func() {
					for _, parent := range []string{"/childless/", "/queue/", "/lock/"} {
						c.mustExecute(newCreateWrite(parent, "", modeSequential))
					}
				})
				if err != nil {
					t.Fatal(err)
				}
				time.Sleep(5 * time.Second)

				c = successor.dial("n1", nil)
				c.mustExecute(newDeleteWrite("/lock/a"))
				c.mustExecute(newCreateWrite("/new", "", 0))
				for parent, next := range map[string]int32{"/childless/": test.skipped, "/queue/": 1 + test.skipped, "/lock/": 1 + test.skipped, "/new/": 0} {
					for i := range int32(2) {
						if got, want := c.mustExecute(newCreateWrite(parent, "", modeSequential)), sequentialPath(parent, next+i); got != want {
							t.Errorf("created %s, want %s", got, want)
						}
					}
				}
			})
		})
	}
}

// Skipping never makes a sequence number negative.
func TestSequenceGapDoesNotOverflow(t *testing.T) {
	const counter = math.MaxInt32 - sequenceGap
	if got := (&tree{lostWritesAt: 1}).nextSequence(&znode{childrenCreated: counter}); got != counter {
		t.Errorf("got %d, want %d", got, counter)
	}
}
