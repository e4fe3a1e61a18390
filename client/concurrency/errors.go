package concurrency

import "errors"

var (
	// ErrSessionLost means that the session's leases could not be renewed in time. Its locks are released, or will be
	// soon.
	ErrSessionLost = errors.New("session lost")
	// ErrSessionClosed means that Session.Close was called.
	ErrSessionClosed = errors.New("session closed")
	// ErrLockLost means that another client has released the lock, or the session was lost.
	ErrLockLost = errors.New("lock lost")
	// ErrNotLeader means that the candidate is no longer the leader.
	ErrNotLeader = errors.New("not the leader")
	// ErrShared means that the owner of a shared lock has requested it exclusively, which would deadlock.
	ErrShared = errors.New("the owner already holds the lock in shared mode: release it first")
	// ErrNotEntered means that the session has not entered the double barrier that it wants to leave.
	ErrNotEntered = errors.New("barrier not entered")
)
