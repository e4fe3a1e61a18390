package sim

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/slot"
)

// costMetrics are the counters that make up the cost of an operation. Of a histogram, the number of samples counts.
var costMetrics = [...]struct{ label, name string }{
	{"RPCs", "kvd_request_duration_seconds"},
	{"peer messages", "kvd_peer_sent_messages_total"},
	{"peer bytes", "kvd_peer_sent_bytes_total"},
	{"fsyncs", "kvd_nodelog_sync_seconds"},
}

// clusterCost has a value for each of costMetrics, summed over all nodes.
type clusterCost [len(costMetrics)]float64

// countedOperation is an operation whose cost is compared between cluster sizes.
type countedOperation struct {
	label string
	// allShards operations need every shard, so their cost grows with the shards.
	allShards bool
	// writes operations sync logs. The others may do so now and then, to close a revision.
	writes bool
	run    func(*countedCluster, context.Context) error
}

var countedOperations = []countedOperation{
	{label: "get", run: (*countedCluster).get},
	{label: "range, tagged", run: (*countedCluster).rangeTagged},
	{label: "range, untagged", allShards: true, run: (*countedCluster).rangeUntagged},
	{label: "put", writes: true, run: (*countedCluster).put},
	{label: "2-shard txn", writes: true, run: (*countedCluster).txn},
}

// TestOperationCostsAtScale: an operation on a fixed number of shards costs 12 nodes at most a quarter more than 3
// nodes, and the cost of an untagged range grows no faster than the shards. With -v it prints the table of
// docs/internals/benchmarks.md.
func TestOperationCostsAtScale(t *testing.T) {
	const (
		smallNodes, largeNodes = 3, 12
		tolerance              = 1.25
		// rareSyncs is how many fsyncs a read may cost for each shard that it needs.
		rareSyncs = 0.5
	)
	small, large := measureOperationCosts(t, smallNodes), measureOperationCosts(t, largeNodes)
	if t.Failed() {
		return
	}

	var table strings.Builder
	for i, op := range countedOperations {
		growth, shards := 1.0, 1.0
		if op.allShards {
			growth, shards = largeNodes/smallNodes, largeNodes
		}
		fmt.Fprintf(&table, "\n| %s |", op.label)
		for k, metric := range costMetrics {
			fmt.Fprintf(&table, " %.1f, %.1f |", small[i][k], large[i][k])
			limit := tolerance * growth * small[i][k]
			if metric.label == "fsyncs" && !op.writes {
				limit = rareSyncs * shards
			}
			if limit <= 0 {
				t.Errorf("%s: counted no %s on %d nodes, want some", op.label, metric.label, smallNodes)
			}
			if large[i][k] > limit {
				t.Errorf("%s: got %.2f %s on %d nodes and %.2f on %d, want at most %.2f",
					op.label, small[i][k], metric.label, smallNodes, large[i][k], largeNodes, limit)
			}
		}
	}
	t.Log(table.String())
}

// measureOperationCosts returns the cost of each of countedOperations on a cluster with a shard per node.
func measureOperationCosts(t *testing.T, nodes int) (costs []clusterCost) {
	synctest.Test(t, func(t *testing.T) {
		c := &countedCluster{Cluster: Start(t, Config{Nodes: nodes, Shards: nodes, Latency: countedLatency})}
		defer c.Close()
		c.WaitReady(time.Minute, c.Names()...)
		c.prepare(t)
		for _, op := range countedOperations {
			costs = append(costs, c.measure(t, op))
		}
	})
	return costs
}

// countedCluster is a cluster with one client, which sends one request at a time, so nothing is batched.
type countedCluster struct {
	*Cluster
	client   *client.Client
	owners   *[slot.Count]uint32
	keysUsed int
}

// countedLatency is so short that hardly a heartbeat falls into a measurement.
const countedLatency = time.Microsecond

const (
	countedKeys                             = 100
	countedRangeKeys                        = 10
	countedTaggedPrefix, countedPlainPrefix = "list/{a}/", "list/a/"
)

var countedValue = strings.Repeat("v", 128)

func countedKey(i int) string { return fmt.Sprintf("key/%03d", i) }

// prepare writes the keys, and waits until the leaderships have been spread.
func (c *countedCluster) prepare(t *testing.T) {
	c.client = c.Connect("app", client.Config{})
	for i := range countedKeys {
		put(t, c.client, countedKey(i), countedValue)
	}
	for i := range countedRangeKeys {
		put(t, c.client, fmt.Sprint(countedTaggedPrefix, i), countedValue)
		put(t, c.client, fmt.Sprint(countedPlainPrefix, i), countedValue)
	}
	time.Sleep(4 * time.Second)
	m, err := c.client.Admin().ClusterMap(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	c.owners = &m.Owners
}

// measure returns the median cost of an operation over several runs. The median leaves out runs
// with background work, such as a checkpoint.
func (c *countedCluster) measure(t *testing.T, op countedOperation) (cost clusterCost) {
	const runs = 3
	repeats := 50
	if op.allShards {
		repeats = 10
	}

	var samples [len(costMetrics)][]float64
	for range runs {
		before := c.totalCost(t)
		for range repeats {
			if err := op.run(c, t.Context()); err != nil {
				t.Fatalf("%s: %v", op.label, err)
			}
			// Let followers and the second phase of a transaction finish, so that they share nothing with the next operation.
			time.Sleep(20 * countedLatency)
		}
		for k, total := range c.totalCost(t) {
			samples[k] = append(samples[k], (total-before[k])/float64(repeats))
		}
	}

	for k := range cost {
		slices.Sort(samples[k])
		cost[k] = samples[k][runs/2]
	}
	return cost
}

func (c *countedCluster) totalCost(t *testing.T) (cost clusterCost) {
	for _, registry := range c.registries {
		families, err := registry.Gather()
		if err != nil {
			t.Fatal(err)
		}
		for _, family := range families {
			for k, metric := range costMetrics {
				if family.GetName() != metric.name {
					continue
				}
				for _, m := range family.GetMetric() {
					cost[k] += m.GetCounter().GetValue() + float64(m.GetHistogram().GetSampleCount())
				}
			}
		}
	}
	return cost
}

// nextKey returns the keys in turn.
func (c *countedCluster) nextKey() string {
	c.keysUsed++
	return countedKey(c.keysUsed % countedKeys)
}

func (c *countedCluster) get(ctx context.Context) error {
	_, err := c.client.Get(ctx, c.nextKey())
	return err
}

func (c *countedCluster) put(ctx context.Context) error {
	_, err := c.client.Put(ctx, c.nextKey(), []byte(countedValue))
	return err
}

func (c *countedCluster) txn(ctx context.Context) error {
	first, second := c.nextKey(), c.nextKey()
	for c.owners[slot.Of([]byte(first))] == c.owners[slot.Of([]byte(second))] {
		second = c.nextKey()
	}
	value := []byte(countedValue)
	_, err := c.client.Txn(ctx, client.Txn{Then: []client.Op{client.OpPut(first, value), client.OpPut(second, value)}})
	return err
}

func (c *countedCluster) rangeTagged(ctx context.Context) error {
	return c.readPrefix(ctx, countedTaggedPrefix)
}

func (c *countedCluster) rangeUntagged(ctx context.Context) error {
	return c.readPrefix(ctx, countedPlainPrefix)
}

func (c *countedCluster) readPrefix(ctx context.Context, prefix string) error {
	keys := 0
	for _, err := range c.client.Range(ctx, client.Prefix(prefix)) {
		if err != nil {
			return err
		}
		keys++
	}
	if keys != countedRangeKeys {
		return fmt.Errorf("got %d keys, want %d", keys, countedRangeKeys)
	}
	return nil
}
