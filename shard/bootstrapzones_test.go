package shard

import (
	"slices"
	"testing"

	"github.com/kvd-io/kvd/shard/meta"
)

// TestZonesNeedAllFounders: a plan has zones only if each founder has one.
func TestZonesNeedAllFounders(t *testing.T) {
	for _, tc := range []struct {
		zone string
		want []string
	}{
		{"b", []string{"a", "b"}},
		{"", nil},
	} {
		plan := planWithZones(meta.BootstrapPlan{Members: []string{"n1", "n2"}}, []nodeResponse{
			{Founder: founder("n1", 1), zone: "a"}, {Founder: founder("n2", 2), zone: tc.zone},
		})
		if !slices.Equal(plan.Zones, tc.want) {
			t.Errorf("with n2 in zone %q, the zones are %q, want %q", tc.zone, plan.Zones, tc.want)
		}
	}
}
