package access_test

import (
	"testing"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

const (
	beginStep   = kvdpb.SwitchoverChange_STEP_BEGIN
	commitStep  = kvdpb.SwitchoverChange_STEP_COMMIT
	abortStep   = kvdpb.SwitchoverChange_STEP_ABORT
	confirmStep = kvdpb.SwitchoverChange_STEP_CONFIRM
)

func switchover(step kvdpb.SwitchoverChange_Step, successor string, attempt uint64) *kvdpb.AccessChange {
	change := &kvdpb.SwitchoverChange{Step: step, Successor: successor, Attempt: attempt}
	return &kvdpb.AccessChange{What: &kvdpb.AccessChange_Switchover{Switchover: change}}
}

// A source commits to at most one successor, and an abort restores only what its own attempt has changed.
func TestSwitchover(t *testing.T) {
	type changes = []*kvdpb.AccessChange
	west := func(step kvdpb.SwitchoverChange_Step, attempt uint64) *kvdpb.AccessChange {
		return switchover(step, "west", attempt)
	}
	north := func(step kvdpb.SwitchoverChange_Step) *kvdpb.AccessChange { return switchover(step, "north", 9) }
	readOnly := &kvdpb.AccessChange{What: &kvdpb.AccessChange_ReadOnly{ReadOnly: true}}
	writable := &kvdpb.AccessChange{What: &kvdpb.AccessChange_ReadOnly{}}
	demote := &kvdpb.AccessChange{What: &kvdpb.AccessChange_Demote{Demote: true}}
	var many changes
	for attempt := range uint64(100) {
		many = append(many, west(beginStep, attempt))
	}

	for _, c := range []struct {
		name     string
		accepted changes
		rejected *kvdpb.AccessChange
		reason   string
		wantMode string
	}{
		{"abort", changes{west(beginStep, 1), west(abortStep, 1)}, west(commitStep, 1), "undone", "writable"},
		{"abort of a joiner", changes{west(beginStep, 1), west(beginStep, 2), west(abortStep, 2)}, nil, "", "demoted"},
		{"abort of another standby", changes{west(beginStep, 9), north(abortStep)}, north(beginStep), "being promoted", "demoted"},
		{"abort after a commit", changes{west(beginStep, 1), west(beginStep, 2), west(commitStep, 2)}, west(abortStep, 1), "committed", "demoted"},
		{"reopened in between", changes{west(beginStep, 1), west(beginStep, 2), west(abortStep, 1), west(beginStep, 3)},
			west(commitStep, 2), "undone", "demoted"},
		{"read-only before", changes{readOnly, west(beginStep, 1), west(abortStep, 1)}, nil, "", "read-only"},
		{"demoted before", changes{demote, west(beginStep, 1), west(abortStep, 1)}, nil, "", "demoted"},
		{"read-only meanwhile", changes{west(beginStep, 1), readOnly, west(abortStep, 1)}, nil, "", "read-only"},
		{"demoted meanwhile", changes{west(beginStep, 1), demote, west(abortStep, 1)}, nil, "", "demoted"},
		{"second successor", changes{west(beginStep, 1), west(commitStep, 1)}, north(beginStep), "taken over", "demoted"},
		{"ended by an administrator", changes{west(beginStep, 1), west(commitStep, 1), writable, north(beginStep)},
			west(confirmStep, 1), "being promoted", "demoted"},
		{"confirmed", changes{readOnly, west(confirmStep, 1)}, north(beginStep), "taken over", "read-only"},
		{"confirmed while writable", nil, west(confirmStep, 1), "accepts writes", "writable"},
		{"many attempts", append(many, west(abortStep, 0)), nil, "", "writable"},
		{"no successor", nil, switchover(beginStep, "", 1), "cluster ID", "writable"},
		{"unknown step", nil, west(99, 1), "does not support", "writable"},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := newRecordStore(t)
			s.mustChange(addUser("root", "admin"))
			s.mustChange(&kvdpb.AccessChange{What: &kvdpb.AccessChange_Rights{Rights: kvdpb.AccessState_RIGHTS_ON}})
			for _, change := range c.accepted {
				s.mustChange(change)
			}
			if c.rejected != nil {
				s.expectRejected(c.rejected, c.reason)
			}

			mode := "writable"
			if s.rules().Demoted() {
				mode = "demoted"
			} else if s.rules().ReadOnly() {
				mode = "read-only"
			}
			if mode != c.wantMode {
				t.Errorf("the cluster is %s, want %s", mode, c.wantMode)
			}
			if got := s.load().Backup().State.Switchover; got != nil {
				t.Errorf("a backup has the switchover %v, which earlier releases cannot read", got)
			}
		})
	}
}
