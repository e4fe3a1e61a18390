package meta

import (
	"strings"
	"testing"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
)

// TestAccessChangesNeedTheirLevel: a change that not all nodes would enforce is rejected until the upgrade is finalized.
func TestAccessChangesNeedTheirLevel(t *testing.T) {
	secured := &kvdpb.AccessState{Rights: kvdpb.AccessState_RIGHTS_ON}
	begin := &kvdpb.SwitchoverChange{Step: kvdpb.SwitchoverChange_STEP_BEGIN}
	for name, test := range map[string]struct {
		state      *kvdpb.AccessState
		change     *kvdpb.AccessChange
		needsLevel bool
	}{
		"read-only":      {secured, &kvdpb.AccessChange{What: &kvdpb.AccessChange_ReadOnly{ReadOnly: true}}, false},
		"open writable":  {nil, &kvdpb.AccessChange{What: &kvdpb.AccessChange_ReadOnly{}}, false},
		"open read-only": {nil, &kvdpb.AccessChange{What: &kvdpb.AccessChange_ReadOnly{ReadOnly: true}}, true},
		"open demotion":  {nil, &kvdpb.AccessChange{What: &kvdpb.AccessChange_Demote{Demote: true}}, true},
		"open promotion": {nil, &kvdpb.AccessChange{What: &kvdpb.AccessChange_Switchover{Switchover: begin}}, true},
		"standby":        {secured, &kvdpb.AccessChange{What: &kvdpb.AccessChange_Standby{Standby: true}}, true},
		"merged restore": {secured, &kvdpb.AccessChange{What: &kvdpb.AccessChange_Restore{Restore: &kvdpb.AccessRecords{Merge: true}}}, true},
	} {
		err := checkSupported(&kvdpb.ClusterMap{FeatureLevel: level.Oldest}, test.state, test.change)
		if rejected := err != nil && strings.Contains(err.Error(), "kvctl upgrade finish"); rejected != test.needsLevel {
			t.Errorf("%s before the upgrade: got %v, want a rejection: %t", name, err, test.needsLevel)
		}
		if err := checkSupported(&kvdpb.ClusterMap{FeatureLevel: level.Standby}, test.state, test.change); err != nil {
			t.Errorf("%s after the upgrade: %v", name, err)
		}
	}
}
