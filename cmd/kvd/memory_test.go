package main

import (
	"cmp"
	"log/slog"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/server"
)

// TestFitMemory: the budget for uncheckpointed writes is larger with much memory. In a small container it is reduced, which
// is logged, and the heap leaves a quarter of the memory free. A budget set by the user is never changed.
func TestFitMemory(t *testing.T) {
	const mib = 1 << 20
	for _, c := range []struct {
		name         string
		memory, set  int64
		nodes        int
		budget, heap int64
		warns        bool
	}{
		{"large machine", 64 << 30, 0, 1, memory.MaxWriteBytes, 3328 * mib, false},
		{"machine", 7 << 30, 0, 1, 512 * mib, 1792 * mib, false},
		{"small machine", 2 << 30, 0, 1, 256 * mib, 1024 * mib, false},
		{"three nodes", 8192 * mib, 0, 3, 256 * mib, 3072 * mib, false},
		{"small container", 512 * mib, 0, 1, 64 * mib, 384 * mib, true},
		{"three nodes in a small one", 1536 * mib, 0, 3, 64 * mib, 1152 * mib, true},
		{"tiny container", 64 * mib, 0, 1, memory.MinWriteBytes, 48 * mib, true},
		{"small container, set", 512 * mib, 256 * mib, 1, 256 * mib, 384 * mib, true},
		{"small container, set to little", 512 * mib, 32 * mib, 1, 32 * mib, 352 * mib, false},
	} {
		var logged strings.Builder
		configs := make([]server.Config, c.nodes)
		for i := range configs {
			configs[i] = server.Config{UncheckpointedBytes: c.set, Logger: slog.New(slog.NewTextHandler(&logged, nil))}
		}

		heap := setMemoryBudgets(configs, c.memory)
		budget := cmp.Or(configs[0].UncheckpointedBytes, configs[0].UncheckpointedDefault)
		if heap != c.heap || budget != c.budget || (logged.Len() > 0) != c.warns {
			t.Errorf("%s: heap of %d, budget of %d MiB, want %d and %d; the log says %q",
				c.name, heap/mib, budget/mib, c.heap/mib, c.budget/mib, &logged)
		}
	}
}

// --max-memory overrides the detected memory, and has a minimum.
func TestMaxMemory(t *testing.T) {
	var o options
	if err := setMaxMemory(&o, "100MiB"); err == nil {
		t.Error("100MiB: got no error, want one that names the minimum")
	}
	configs := []server.Config{{MaxMemory: 512 << 20, Logger: slog.New(slog.DiscardHandler)}}
	if got := setMemoryBudgets(configs, 64<<30) >> 20; got != 384 {
		t.Errorf("got a heap of %d MiB, want 384", got)
	}
}

// The collector's soft limit rises with the memory that clients use, up to the heap limit.
func TestSoftLimit(t *testing.T) {
	for used, want := range map[int64]int64{10: 1024, 128: 1280, 640: 1536} {
		if got := softLimit(1024<<20, 1536<<20, used<<20) >> 20; got != want {
			t.Errorf("%d MiB in use: got %d MiB, want %d", used, got, want)
		}
	}
}

// The heap may grow less between collections, the more of it is watches.
func TestGrowthPercent(t *testing.T) {
	for watches, want := range map[int64]int{0: gcPercent, 10: gcPercent, 60: 200, 200: minGCPercent, 400: minGCPercent} {
		if got := growthPercent(200<<20, watches<<20); got != want {
			t.Errorf("%d of 200 MiB are watches: got %d%%, want %d%%", watches, got, want)
		}
	}
}
