package shard

import (
	"github.com/kvd-io/kvd/shard/planner"
	"github.com/kvd-io/kvd/shard/replica"
	"github.com/kvd-io/kvd/shard/twophase"
)

// The steps of a cross-shard transaction, as passed to Config.OnTxnStep.
//
// Deprecated: Use the constants of package twophase.
const (
	StepBegun     TxnStep = twophase.StepBegun
	StepPrepare   TxnStep = twophase.StepPrepare
	StepPrepared  TxnStep = twophase.StepPrepared
	StepDecide    TxnStep = twophase.StepDecide
	StepDecided   TxnStep = twophase.StepDecided
	StepTell      TxnStep = twophase.StepSendDecision
	StepResolve   TxnStep = twophase.StepResolve
	StepResolved  TxnStep = twophase.StepResolved
	StepForget    TxnStep = twophase.StepForget
	StepForgotten TxnStep = twophase.StepForgotten
)

// StepCopied is passed to Config.OnTxnStep when a shard has received part of the data of incoming slots.
//
// Deprecated: Use replica.StepCopied.
const StepCopied = replica.StepCopied

// TxnSteps lists all steps of a cross-shard transaction, in order.
//
// Deprecated: Use twophase.Steps.
var TxnSteps = []TxnStep{
	StepBegun, StepPrepare, StepPrepared, StepDecide, StepDecided, StepTell, StepResolve, StepResolved, StepForget, StepForgotten,
}

// MemberStep returns the step that is passed to Config.OnTxnStep "before" or "after" a change of a shard's replicas.
//
// Deprecated: Use replica.MemberStep.
func MemberStep(shard uint32, phase string, action planner.Action) TxnStep {
	return replica.MemberStep(shard, phase, action)
}
