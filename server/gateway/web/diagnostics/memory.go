package diagnostics

import "time"

const (
	memoryBudgetMetric   = "kvd_memory_budget_bytes"
	memoryUsedMetric     = "kvd_memory_used_bytes"
	memoryRejectedMetric = "kvd_memory_rejected_total"
)

// memoryGroups are the groups of consumers that nodes sample separately.
var memoryGroups = []string{"requests", "responses", "watches", "connections"}

func memoryGroupMetric(group string) string { return "memory_" + group + "_bytes" }

func memoryMetrics() []string {
	names := []string{memoryBudgetMetric, memoryUsedMetric}
	for _, group := range memoryGroups {
		names = append(names, memoryGroupMetric(group))
	}
	return names
}

// MemoryBudget is the memory that a node can spend on clients, and its current use.
type MemoryBudget struct {
	LimitBytes float64          `json:"limit_bytes"`
	Consumers  []MemoryConsumer `json:"consumers"`
}

// MemoryConsumer is the memory that a group of consumers uses across all ports.
type MemoryConsumer struct {
	Name      string  `json:"name"`
	UsedBytes float64 `json:"used_bytes"`
}

// memoryBudget returns nil if the node has no samples yet, or runs a release without a budget.
func (n *nodeSamples) memoryBudget() *MemoryBudget {
	budget := &MemoryBudget{LimitBytes: n.lastValue(memoryBudgetMetric)}
	if budget.LimitBytes == 0 {
		return nil
	}

	other := n.lastValue(memoryUsedMetric)
	for _, group := range memoryGroups {
		used := n.lastValue(memoryGroupMetric(group))
		budget.Consumers = append(budget.Consumers, MemoryConsumer{Name: group, UsedBytes: used})
		other -= used
	}
	// Samples are rounded to float32, so the remainder can be slightly negative.
	budget.Consumers = append(budget.Consumers, MemoryConsumer{Name: "other", UsedBytes: max(0, other)})
	return budget
}

// memoryPressure is the rule for KvdMemoryPressure.
func (n *nodeSamples) memoryPressure() string {
	budget := n.lastValue(memoryBudgetMetric)
	rejected := n.sumOfIncreases(memoryRejectedMetric, time.Minute)
	nearlyFull := n.holdsThroughout(memoryUsedMetric, time.Minute, magnitudeAbove(0.7*budget))
	return findingIf(rejected > 0 || nearlyFull, "%.0f%% of the memory budget used, %.0f rejections in the last minute",
		100*n.lastValue(memoryUsedMetric)/budget, rejected)
}
