package access

import (
	"errors"
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// No transaction spans a cluster and its standbys, so the source of a mirror decides between their promotions. Each promotion is
// an attempt with a random ID:
//
//	writable ──begin──▶ demoted for one successor ──commit──▶ demoted for good
//	    ▲─────────abort─────────┘
//
// A standby accepts writes only after a commit, and an abort succeeds only before one. Further attempts for the same successor
// join the first and may commit, but only the first can abort. An abort forgets all attempts, so none can commit after the
// cluster has accepted writes that it has not waited for. An administrator who makes the cluster writable ends the switchover.

const (
	// maxSwitchoverAttempts is how many attempts a switchover remembers. Those that it has forgotten cannot commit.
	maxSwitchoverAttempts = 16
	// maxSuccessorBytes bounds the cluster ID of a successor.
	maxSuccessorBytes = 64
)

func (d *draft) changeSwitchover(change *kvdpb.SwitchoverChange) error {
	if n := len(change.GetSuccessor()); n == 0 || n > maxSuccessorBytes {
		return fmt.Errorf("the successor must be a cluster ID of 1 to %d bytes", maxSuccessorBytes)
	}

	current := d.updated.State.Switchover
	isForOther := current != nil && current.Successor != change.Successor
	switch {
	case isForOther && change.Step == kvdpb.SwitchoverChange_STEP_ABORT:
		return nil // the attempt has changed nothing
	case isForOther && current.Committed:
		return fmt.Errorf("cluster %s has already taken over from the source: mirror that cluster instead", current.Successor)
	case isForOther:
		return fmt.Errorf("cluster %s is being promoted: if that was abandoned, run `kvctl auth read-only off` on the source",
			current.Successor)
	}

	switch change.Step {
	case kvdpb.SwitchoverChange_STEP_BEGIN:
		d.beginSwitchover(change)
		return nil

	case kvdpb.SwitchoverChange_STEP_COMMIT:
		if !slices.Contains(current.GetAttempts(), change.Attempt) {
			return errors.New("a concurrent request has undone the demotion of the source: retry the promotion")
		}
		current.Committed = true
		return nil

	case kvdpb.SwitchoverChange_STEP_ABORT:
		return d.abortSwitchover(change.Attempt)

	case kvdpb.SwitchoverChange_STEP_CONFIRM:
		if !d.updated.State.ReadOnly {
			return errors.New("the source accepts writes")
		}
		d.updated.State.Switchover = &kvdpb.Switchover{
			Successor: change.Successor,
			Attempts:  current.GetAttempts(),
			Committed: true,
		}
		return nil
	}
	return fmt.Errorf("this release does not support switchover step %d", change.Step)
}

func (d *draft) beginSwitchover(change *kvdpb.SwitchoverChange) {
	state := d.updated.State
	if state.Switchover == nil {
		begun := &kvdpb.Switchover{Successor: change.Successor, WasReadOnly: state.ReadOnly, WasDemoted: state.Demoted}
		d.setReadOnly(true, true /* demote */)
		state.Switchover = begun
	}
	state.Demoted = true // a confirmed switchover may have found the cluster only read-only

	s := state.Switchover
	if len(s.Attempts) == maxSwitchoverAttempts {
		s.Attempts = slices.Delete(s.Attempts, 1, 2)
	}
	s.Attempts = append(s.Attempts, change.Attempt)
}

func (d *draft) abortSwitchover(attempt uint64) error {
	state := d.updated.State
	s := state.Switchover
	if s.GetCommitted() {
		return errors.New("a promotion of this standby has been committed")
	}

	if slices.Index(s.GetAttempts(), attempt) == 0 {
		state.ReadOnly = s.WasReadOnly
		state.Demoted = s.WasDemoted
		state.Switchover = nil
	}
	return nil
}
