package meta

import (
	"strings"
	"testing"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
)

// TestReadOnlyNeedsItsLevel: a cluster cannot become read-only while a node of an earlier release could join. Ending
// the read-only mode is always possible.
func TestReadOnlyNeedsItsLevel(t *testing.T) {
	readOnly := func(yes bool) *kvdpb.AccessChange {
		return &kvdpb.AccessChange{What: &kvdpb.AccessChange_ReadOnly{ReadOnly: yes}}
	}
	old, now := &kvdpb.ClusterMap{FeatureLevel: level.ReadOnly - 1}, &kvdpb.ClusterMap{FeatureLevel: level.ReadOnly}
	if err := checkSupported(old, readOnly(true)); err == nil || !strings.Contains(err.Error(), "kvctl upgrade finish") {
		t.Errorf("a cluster that is not upgraded becomes read-only: %v", err)
	}
	if err := checkSupported(old, readOnly(false)); err != nil {
		t.Error(err)
	}
	if err := checkSupported(now, readOnly(true)); err != nil {
		t.Error(err)
	}
}
