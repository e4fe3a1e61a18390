package shard

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvd-io/kvd/test/harness/memnet"
)

// gatherMetrics returns the named metrics of all running nodes together, by name and labels. No metric comes from two nodes.
func (c *cluster) gatherMetrics(names ...string) map[string]float64 {
	c.t.Helper()
	values := make(map[string]float64)
	for _, n := range c.runningNodes() {
		reg := prometheus.NewRegistry()
		reg.MustRegister(n.collector)
		families, err := reg.Gather()
		if err != nil {
			c.t.Fatal(err)
		}

		for _, f := range families {
			if !slices.Contains(names, f.GetName()) {
				continue
			}
			for _, m := range f.GetMetric() {
				key := f.GetName()
				for _, l := range m.GetLabel() {
					key += " " + l.GetValue()
				}
				if _, twice := values[key]; twice {
					c.t.Errorf("two nodes report %s", key)
				}
				values[key] = m.GetGauge().GetValue()
			}
		}
	}
	return values
}

// TestClusterHealthMetrics checks the metrics of a healthy cluster, and of one that has lost a node. With one replica
// of each shard there are no spare voters to report.
func TestClusterHealthMetrics(t *testing.T) {
	for _, c := range []struct {
		replicas   int
		well, lost string
	}{
		{3, "nodes in: 3, shard_spare 0: 1, shard_spare 1: 1, shard_spare 2: 1",
			"nodes in: 2, nodes silent: 1, shard_spare 0: 0, shard_spare 1: 0, shard_spare 2: 0"},
		{1, "nodes in: 3, shard_spare 0: 1",
			"nodes in: 2, nodes silent: 1, plan_oldest_seconds: 10, plan_open waits: 1, shard_spare 0: 0"},
	} {
		t.Run(fmt.Sprint(c.replicas), func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T, nodes *cluster, _ *memnet.Network) {
				configure := nodes.configure
				nodes.configure = func(cfg *Config) { configure(cfg); cfg.Replicas = c.replicas }

				health := func() string {
					values := nodes.gatherMetrics("kvd_shard_spare", "kvd_nodes", "kvd_plan_open", "kvd_plan_oldest_seconds")
					var lines []string
					for _, key := range slices.Sorted(maps.Keys(values)) {
						if name := strings.TrimPrefix(key, "kvd_"); values[key] >= 1 || strings.HasPrefix(name, "shard") {
							lines = append(lines, fmt.Sprintf("%s: %.0f", name, values[key]))
						}
					}
					return strings.Join(lines, ", ")
				}

				nodes.start()
				nodes.awaitReady()
				time.Sleep(10 * time.Second)
				if got := health(); got != c.well {
					t.Errorf("all run: %s, want %s", got, c.well)
				}

				nodes.crash("n1")
				time.Sleep(20 * time.Second)
				if got := health(); got != c.lost {
					t.Errorf("without n1: %s, want %s", got, c.lost)
				}
			})
		})
	}
}

// TestBytesBehindMetric: the leader of a shard reports how many bytes the others lack.
func TestBytesBehindMetric(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		leader := c.leader(1).Member().Node
		lost := map[string]string{"n1": "n2", "n2": "n3", "n3": "n1"}[leader]

		c.close(lost)
		c.put(1, c.keyInShard(1, 0), make([]byte, 1<<20))
		time.Sleep(time.Second)

		values := c.gatherMetrics("kvd_member_behind_bytes")
		for key, bytes := range values {
			want := 0
			if key == "kvd_member_behind_bytes 1 "+lost {
				want = 1 << 20
			}
			if strings.HasPrefix(key, "kvd_member_behind_bytes 1 ") && int(bytes)>>20<<20 != want {
				t.Errorf("%s is %.0f, want about %d", key, bytes, want)
			}
		}
		if len(values) != 6 {
			t.Errorf("%v, want two followers of each of three shards", values)
		}
	})
}
