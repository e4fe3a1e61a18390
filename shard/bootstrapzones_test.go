package shard

import (
	"slices"
	"testing"

	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/shard/meta"
)

// TestZonesNeedAllFounders: a plan has zones only if each founder has one, and would compute the same Raft groups.
func TestZonesNeedAllFounders(t *testing.T) {
	for _, tc := range []struct {
		zone  string
		level uint32
		want  []string
	}{
		{"b", level.BootstrapZones, []string{"a", "b"}},
		{"b", level.BootstrapZones - 1, nil},
		{"", level.BootstrapZones, nil},
	} {
		plan := planWithZones(meta.BootstrapPlan{Members: []string{"n1", "n2"}}, []nodeResponse{
			{Founder: founder("n1", 1), zone: "a"}, {Founder: meta.Founder{Node: "n2", FeatureLevel: tc.level}, zone: tc.zone},
		})
		if !slices.Equal(plan.Zones, tc.want) {
			t.Errorf("with n2 in zone %q at level %d, the zones are %q, want %q", tc.zone, tc.level, plan.Zones, tc.want)
		}
	}
}
