package client

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"
)

// A context can be in the scope of locks, and then adds their fences to every write of keys. Package concurrency gives such a
// context to the functions of Do, Lead and Once. All those writes pass fencesFor: in writeKey, tryTxn and deletePiece.

// Unfenced returns a context outside the scope of all locks, for a write that may outlive them. It keeps the deadline and the
// cancellation of ctx, so combine it with context.WithoutCancel for a task that continues after the lock is released.
func Unfenced(ctx context.Context) context.Context {
	if LockScopeOf(ctx) == nil {
		return ctx
	}
	return (*LockScope)(nil).Enter(ctx)
}

// ClusterFence is a fence that applies only to the clients of one cluster.
//
// Experimental: see [Internal].
type ClusterFence struct {
	Fence
	Cluster string // ID of the cluster, or empty for any
}

// LockScope is the scope of a lock, with the scopes that enclose it. A nil *LockScope has no locks.
//
// Experimental: see [Internal].
type LockScope struct {
	fence ClusterFence
	outer *LockScope

	// These fields are set if this process holds the lock.
	holder   *Client
	hasEnded func() bool
}

type lockScopeKey struct{}

// LockScopeOf returns the innermost scope of a context.
//
// Experimental: see [Internal].
func LockScopeOf(ctx context.Context) *LockScope {
	s, _ := ctx.Value(lockScopeKey{}).(*LockScope)
	return s
}

// Enter returns a context that is in s, instead of the scope of ctx.
func (s *LockScope) Enter(ctx context.Context) context.Context {
	return context.WithValue(ctx, lockScopeKey{}, s)
}

// Fences returns the fences of s, from the outermost to the innermost.
func (s *LockScope) Fences() (fences []ClusterFence) {
	for ; s != nil; s = s.outer {
		fences = append(fences, s.fence)
	}
	slices.Reverse(fences)
	return fences
}

// WithFences returns a context that is also in the scope of locks that another process holds.
//
// Experimental: see [Internal].
func WithFences(ctx context.Context, fences ...ClusterFence) context.Context {
	scope := LockScopeOf(ctx)
	for _, f := range fences {
		scope = &LockScope{fence: f, outer: scope}
	}
	return scope.Enter(ctx)
}

// Fenced returns a context that is also in the scope of a lock that this client has acquired. Once hasEnded returns true, writes
// with that context are rejected without being sent.
func (in Internal) Fenced(ctx context.Context, f Fence, hasEnded func() bool) context.Context {
	s := &LockScope{
		fence:    ClusterFence{Fence: f, Cluster: in.client.cluster.RoutingTable().ClusterID()},
		outer:    LockScopeOf(ctx),
		holder:   in.client,
		hasEnded: hasEnded,
	}
	return s.Enter(ctx)
}

// appliesTo reports whether the innermost fence of s applies to a cluster. That includes one that has replaced the lock's cluster,
// such as its restored backup, where the former holder must not write either.
func (s *LockScope) appliesTo(clusterID string) bool {
	if s.fence.Cluster == "" || s.fence.Cluster == clusterID {
		return true
	}
	return s.holder != nil && s.holder.cluster.RoutingTable().ClusterID() == clusterID
}

// fencesFor returns the fences of a write: the explicit ones, followed by those of the scope of ctx.
func (c *Client) fencesFor(ctx context.Context, explicit []Fence) ([]Fence, error) {
	s := LockScopeOf(ctx)
	if s == nil {
		return explicit, nil
	}
	table, err := c.cluster.WaitForTable(ctx, time.Until(c.cluster.Deadline(ctx)))
	if err != nil {
		return nil, err
	}

	fences := slices.Clip(explicit)
	for ; s != nil; s = s.outer {
		if !s.appliesTo(table.ClusterID()) {
			continue
		}
		if s.hasEnded != nil && s.hasEnded() {
			return nil, scopeEndedError(ctx, s.fence.Lock)
		}
		if !slices.Contains(fences, s.fence.Fence) {
			fences = append(fences, s.fence.Fence)
		}
	}
	return fences, nil
}

// CheckScope fails like a write if the scope of ctx has ended. A call that reads or waits before it writes would otherwise report
// only that ctx is canceled.
func (in Internal) CheckScope(ctx context.Context) error {
	_, err := in.client.fencesFor(ctx, nil /* explicit */)
	return err
}

// ScopeLoss returns ErrFenced if no write in the scope of ctx can succeed any more, and nil if one can or that is unknown. It queries
// the locks.
func (in Internal) ScopeLoss(ctx context.Context) error {
	c := in.client
	fences, err := c.fencesFor(ctx, nil /* explicit */)
	if err == nil && len(fences) > 0 {
		_, err = c.Transact(ctx, func(tx *Tx) error {
			tx.fences = fences
			return nil
		})
		err = nameLocks(ctx, err)
	}
	if !errors.Is(err, ErrFenced) {
		return nil
	}
	return err
}

const optOutAdvice = "to write without the lock, pass client.Unfenced(ctx)"

// scopeEndedError also matches the error of ctx, which the end of a scope cancels.
func scopeEndedError(ctx context.Context, lock string) error {
	err := &explainedError{Kind: ErrFenced, Message: fmt.Sprintf("the scope of lock %q has ended: %s", lock, optOutAdvice)}
	if ctx.Err() != nil {
		return fmt.Errorf("%w, and detach it with context.WithoutCancel (%w)", err, ctx.Err())
	}
	return err
}

// nameLocks adds this process's locks in the scope of ctx to a node's ErrFenced, because the caller has passed no fence.
func nameLocks(ctx context.Context, err error) error {
	if err == nil || !errors.Is(err, ErrFenced) || errors.Is(err, ErrOutcomeUnknown) {
		return err
	}

	var names []string
	for s := LockScopeOf(ctx); s != nil; s = s.outer {
		if s.holder != nil {
			names = append(names, "lock "+strconv.Quote(s.fence.Lock))
		}
	}
	if len(names) == 0 {
		return err
	}
	return fmt.Errorf("%w (the write is in the scope of %s: %s)", err, strings.Join(names, " and "), optOutAdvice)
}
