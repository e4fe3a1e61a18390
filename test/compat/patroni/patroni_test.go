//go:build patroni

package patroni

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/cluster"
)

// writer inserts consecutive numbers into the table orders.
type writer struct {
	t        *testing.T
	database string
	acked    []int        // read it only after running.Wait
	failed   atomic.Int64 // number of inserts with an error
	running  sync.WaitGroup
}

func (w *writer) psql(ctx context.Context, statement string) (string, error) {
	out, err := exec.CommandContext(ctx, "psql", "-XAtq", w.database, "-c", statement).CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("%w: %s", err, out)
	}
	return strings.TrimSpace(string(out)), nil
}

// start inserts numbers in the background until stop is called. stop returns all numbers that were acknowledged.
func (w *writer) start() (stop func() []int) {
	ctx, cancel := context.WithCancel(w.t.Context())
	w.running.Go(func() {
		for n := len(w.acked); ctx.Err() == nil; n++ {
			if _, err := w.psql(context.WithoutCancel(ctx), fmt.Sprintf("insert into orders values (%d)", n)); err != nil {
				w.failed.Add(1)
				continue
			}
			w.acked = append(w.acked, n)
		}
	})
	return func() []int {
		cancel()
		w.running.Wait()
		return w.acked
	}
}

// TestFailover: when the leading PostgreSQL server fails, the standby takes over with all acknowledged writes. When nodes of
// kvd fail, the PostgreSQL servers keep their roles.
func TestFailover(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Etcd: true})
	store := etcdSettings(c.EtcdEndpoints()...)
	leader, other := newServer(t, "pg1", store), newServer(t, "pg2", store)
	w := failOver(t, leader, other)
	if testing.Short() {
		return // the rest takes more than three times the TTL
	}

	leader, other = other, leader
	other.start()
	other.awaitState("the standby", func(s state) bool { return s.SyncStandby })
	before := leader.state()
	stop := w.start()
	// Each node fails once, including the leader of the shard and the nodes to which Patroni is connected.
	for i := range c.EtcdEndpoints() {
		c.Kill(i)
		time.Sleep(ttl)
		if now := leader.state(); now != before || !other.state().SyncStandby {
			t.Errorf("after a node of kvd has failed, the state of the leader is %+v, and that of the standby %+v", now, other.state())
		}
		c.StartNode(i)
		c.WaitHealthy(time.Minute)
	}
	if acked := stop(); w.failed.Load() > 0 {
		t.Errorf("while nodes of kvd failed, %d writes failed, and %d were acknowledged", w.failed.Load(), len(acked))
	}
}

// TestFailoverWithConsul: Patroni can also use the Consul API. Each server is connected to a single node, as to a Consul
// agent on the same host.
func TestFailoverWithConsul(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Consul: true})
	settingsFor := func(i int) settings { return settings{"consul": settings{"host": c.Node(i).ConsulAddr}} }
	failOver(t, newServer(t, "pg1", settingsFor(0)), newServer(t, "pg2", settingsFor(1)))
}

// failOver starts two servers, and kills the leader under load. It checks that the standby takes over in time, with all
// acknowledged writes.
func failOver(t *testing.T, leader, other *server) *writer {
	t.Helper()
	leader.start()
	leader.awaitState("the leader", state.isLeader)
	other.start()
	other.awaitState("the standby", func(s state) bool { return s.SyncStandby })
	w := &writer{t: t, database: leaderURL(leader, other)}
	if _, err := w.psql(t.Context(), "create table orders (n int)"); err != nil {
		t.Fatal(err)
	}

	stop := w.start()
	time.Sleep(loopWait)
	killed := time.Now()
	leader.kill()
	other.awaitState("the leader", state.isLeader)
	t.Logf("the standby took over %.1f s after the leader was killed; the TTL is %v", time.Since(killed).Seconds(), ttl)
	if elapsed := time.Since(killed); elapsed > ttl+2*loopWait {
		t.Errorf("the standby took over after %v, want at most the TTL of %v and two rounds of Patroni", elapsed, ttl)
	}

	time.Sleep(loopWait)
	acked := stop()
	stored, err := w.psql(t.Context(), "select n from orders")
	if err != nil {
		t.Fatal(err)
	}

	isStored := make(map[string]bool)
	for n := range strings.FieldsSeq(stored) {
		isStored[n] = true
	}
	for _, n := range acked {
		if !isStored[fmt.Sprint(n)] {
			t.Errorf("order %d was acknowledged, and is lost", n)
		}
	}
	t.Logf("%d writes were acknowledged, and %d failed meanwhile", len(acked), w.failed.Swap(0))
	return w
}

func TestMain(m *testing.M) { os.Exit(cluster.Run(m)) }
