package shard

import (
	"testing"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvd-io/kvd/test/harness/faultfs"
)

// TestFreeSpaceBeforeFirstCheck: a node that is starting does not report its disk as full.
func TestFreeSpaceBeforeFirstCheck(t *testing.T) {
	const free = 5 << 30
	files, registry := faultfs.New(), prometheus.NewRegistry()
	files.SetSpace(free, 2*free)
	newDisk(&Node{cfg: Config{FS: files, Registry: registry}}, nil /* budget */)

	families, err := registry.Gather()
	if err != nil {
		t.Fatal(err)
	}
	var got float64
	for _, family := range families {
		if family.GetName() == "kvd_disk_free_bytes" {
			got = family.GetMetric()[0].GetGauge().GetValue()
		}
	}
	if got != free {
		t.Errorf("kvd_disk_free_bytes is %v, want %d", got, free)
	}
}
