package mirror

// A mirror's state in memory decides what the next Resume does:
//
//   - The phase decides whether it first waits for another process, and whether Options.AllowReplace applies.
//   - The historyState decides whether it may continue at the cursor, or has to compare all keys.
//   - If it continues, leaseCopies.complete decides whether it can skip the repair of keys with leases (see repair.go).
//
// The three are independent. The state that survives a restart is in the Cursor.

// phase says whether this process moves the cursor. errOtherMirror leads to the right, and awaitTakeover back:
//
//	phaseStarting <--> phaseWaitingToStart
//	      |
//	      | resumes at the cursor, or begins a copy
//	      v
//	phaseActive   <--> phaseWaitingToResume
type phase uint8

const (
	// phaseStarting is the only phase in which Options.AllowReplace applies, so that it cannot undo a later promotion.
	phaseStarting phase = iota
	phaseWaitingToStart
	phaseActive
	phaseWaitingToResume
)

// isWaiting reports whether this process stands by, because another one moves the cursor.
func (p phase) isWaiting() bool { return p == phaseWaitingToStart || p == phaseWaitingToResume }

// afterConflict returns the phase after another process has moved the cursor.
func (p phase) afterConflict() phase {
	if p == phaseStarting || p == phaseWaitingToStart {
		return phaseWaitingToStart
	}
	return phaseWaitingToResume
}

// afterTakeover returns the phase after the other process has stopped.
func (p phase) afterTakeover() phase {
	if p == phaseStarting || p == phaseWaitingToStart {
		return phaseStarting
	}
	return phaseActive
}

// historyState is what this process knows about the source's history. Only a copy leads back to historyIntact.
type historyState uint8

const (
	historyIntact historyState = iota
	// historySuspect follows an error that suggests a rollback. The mirror still continues at the cursor if it can, but a later
	// copy assumes a rollback.
	historySuspect
	// historyLost means that the source no longer has the changes that the target needs next, so a copy is required.
	historyLost
	// historyRolledBack also requires a copy, which may destroy changes that only the target has. See Cursor.RolledBack.
	historyRolledBack
)

func (h historyState) requiresCopy() bool { return h == historyLost || h == historyRolledBack }

func (h historyState) mayBeRolledBack() bool { return h == historySuspect || h == historyRolledBack }

// afterRollbackError returns the state after an error for which follow.IsRollback is true.
func (h historyState) afterRollbackError() historyState {
	if h.requiresCopy() {
		return historyRolledBack
	}
	return historySuspect
}

// afterLoss returns the state once the mirror cannot continue at the cursor.
func (h historyState) afterLoss() historyState {
	if h.mayBeRolledBack() {
		return historyRolledBack
	}
	return historyLost
}

// afterCopyBegan returns the state once all cursors are in StateCopying. The target's newer changes are given up by then, so a
// rollback no longer matters.
func (h historyState) afterCopyBegan() historyState {
	if h.requiresCopy() {
		return historyLost
	}
	return historyIntact
}
