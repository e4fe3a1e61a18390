package twophase

// Steps of a transaction, for tests that stop a node at one of them. They are untyped, so that they can also be used as
// a shard.TxnStep.
const (
	// Steps of the coordinator:
	StepBegun        = "begun"     // no prepare was sent yet
	StepDecide       = "decide"    // all parts are prepared
	StepDecided      = "decided"   // decided, which only this node knows
	StepSendDecision = "tell"      // about to send the decision to a participant
	StepForget       = "forget"    // all participants have executed their parts
	StepForgotten    = "forgotten" // the decision is removed

	// Steps of the leader of a participant:
	StepPrepare  = "prepare"  // received the prepare
	StepPrepared = "prepared" // prepared, but has not responded yet
	StepResolve  = "resolve"  // received the decision
	StepResolved = "resolved" // executed its part, but has not responded yet
)

// Steps are all steps, in the order in which they happen.
var Steps = []string{
	StepBegun, StepPrepare, StepPrepared, StepDecide, StepDecided,
	StepSendDecision, StepResolve, StepResolved, StepForget, StepForgotten,
}

// IsCoordinatorStep reports whether step runs on the coordinator rather than on a participant.
func IsCoordinatorStep(step string) bool {
	switch step {
	case StepPrepare, StepPrepared, StepResolve, StepResolved:
		return false
	}
	return true
}
