package meta

import (
	"errors"
	"testing"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
)

// TestRestoreChecksLevelFirst: a restore that needs a higher feature level is rejected before it writes any users.
func TestRestoreChecksLevelFirst(t *testing.T) {
	for name, backup := range map[string]*kvdpb.AccessRecords{
		"authentication": {State: &kvdpb.AccessState{Rights: kvdpb.AccessState_RIGHTS_ON}},
		"keyspaces":      {Spaces: []*kvdpb.Space{{Name: "default"}}},
	} {
		change := &kvdpb.AccessChange{What: &kvdpb.AccessChange_Restore{Restore: backup}}
		if err := checkSupported(new(kvdpb.ClusterMap), change); !errors.Is(err, ErrRejected) {
			t.Errorf("%s at level 0: got %v, want ErrRefused", name, err)
		}
		if err := checkSupported(&kvdpb.ClusterMap{FeatureLevel: level.Permissions}, change); err != nil {
			t.Errorf("%s at level 1: got %v, want no error", name, err)
		}
	}
}
