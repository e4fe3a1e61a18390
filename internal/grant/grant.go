// Package grant charges the memory of a response before it arrives. A gateway puts an [Account] into the context of a request, and the
// Go client then follows one rule in all its reads and takes:
//
//  1. The first attempt carries a small grant, from memory that is available without waiting.
//  2. The node responds within the grant, or says how much it needs. Only then does the client wait for memory, and resend the attempt.
//  3. What has arrived stays charged until the request ends, or until the [Scope] in which it was read is dropped.
//
// So a small response never waits behind a large one. If a node cannot observe grants, the client waits for the memory of the largest
// possible response instead. Without an account, a *Scope and a *Grant are nil, and requests carry no grant.
package grant

import (
	"context"
	"sync/atomic"
)

const (
	// MinBytes is the smallest grant. It is charged only on arrival, because a request in flight costs more than that anyway.
	MinBytes = 1 << 10
	// A grant exceeds a node's need by 1/marginDivisor, so that data which grows slowly still fits.
	marginDivisor = 32
)

// Account is the memory of one request. It must be safe for concurrent use, and concurrent waits must not deadlock.
type Account interface {
	// Offer sets aside one of several equal parts of the memory that is available without waiting. That is a small amount, unless
	// wanted bytes are to spare. ok is false if the account lacks memory for what it holds already.
	Offer(wanted, parts int) (bytes int, ok bool)
	// TryHold and Hold add to what the account holds. Hold waits for the memory.
	TryHold(bytes int) bool
	Hold(ctx context.Context, bytes int) error
	// Adjust changes the bytes that are offered and held. It never waits.
	Adjust(offered, held int)
	// Trim frees the memory that is neither offered nor held.
	Trim()
}

// Scope is the data that a part of a request keeps. It is safe for concurrent use, and its methods accept nil.
type Scope struct {
	account Account
	parent  *Scope
	kept    atomic.Int64 // includes the scopes within this one

	waitCtx context.Context //nolint:containedctx // see Carry; usually nil
}

type scopeKey struct{}

// NewContext returns a context whose reads are charged to an account.
func NewContext(ctx context.Context, account Account) context.Context {
	return context.WithValue(ctx, scopeKey{}, &Scope{account: account})
}

// ScopeOf returns the innermost scope of a context, or nil if it has no account.
func ScopeOf(ctx context.Context) *Scope {
	s, _ := ctx.Value(scopeKey{}).(*Scope)
	return s
}

// NewScope returns a context for reads whose results are needed only for a while. A loop that reads without bound must drop them.
func NewScope(ctx context.Context) (context.Context, *Scope) {
	parent := ScopeOf(ctx)
	if parent == nil {
		return ctx, nil
	}
	s := &Scope{account: parent.account, parent: parent, waitCtx: parent.waitCtx}
	return context.WithValue(ctx, scopeKey{}, s), s
}

// Carry charges the reads of a context that outlasts a request to that request. Its waits for memory still end with the request.
func Carry(detached, request context.Context) context.Context {
	parent := ScopeOf(request)
	if parent == nil {
		return detached
	}
	return context.WithValue(detached, scopeKey{}, &Scope{account: parent.account, parent: parent, waitCtx: request})
}

// Keep charges data that has arrived already. If the account lacks the memory, the next read waits for it.
func (s *Scope) Keep(bytes int) {
	if s != nil {
		s.count(bytes)
		s.account.Adjust(0 /* offered */, bytes)
	}
}

// Drop ends the charge for some of the kept data. The account retains the memory for now, so that another scope can keep the data.
func (s *Scope) Drop(bytes int) {
	if s != nil {
		s.Keep(-min(bytes, max(int(s.kept.Load()), 0)))
	}
}

// DropAll frees the memory of all kept data. The scope can be used again.
func (s *Scope) DropAll() {
	if s != nil && s.kept.Load() > 0 {
		s.Drop(int(s.kept.Load()))
		s.account.Trim()
	}
}

func (s *Scope) count(bytes int) {
	for ; s != nil; s = s.parent {
		s.kept.Add(int64(bytes))
	}
}

// Read describes an attempt.
type Read struct {
	MaxBytes    int  // the size of the largest response, or 0 if it is expected to be tiny
	WantsMax    bool // a grant of MaxBytes is preferable, if that much is to spare
	IsUnlimited bool // the node does not observe grants
	Parallel    int  // the number of similar reads that start concurrently
}

// Grant is the memory for the response to one read, across its attempts. It is not safe for concurrent use. End, Receive and Discard
// accept nil.
type Grant struct {
	scope *Scope

	// The memory that awaits a response is either a part of an offer, or held for a known need.
	offered, held int

	needed   int // what the node has requested
	lacking  int // what TryBegin has failed to hold
	received int
}

// New returns the grant for a read, or nil if the context has no account. The caller must call End.
func New(ctx context.Context) *Grant {
	if s := ScopeOf(ctx); s != nil {
		return &Grant{scope: s}
	}
	return nil
}

// TryBegin returns the size of the grant for the next attempt. If ok is false, the caller has to Wait and try again.
func (g *Grant) TryBegin(read Read) (bytes int, ok bool) {
	needed := g.needed
	if read.IsUnlimited {
		needed = max(needed, read.MaxBytes)
	}
	// An earlier attempt may have been executed with this grant, so it must not shrink.
	if unused := g.offered + g.held; unused > 0 && unused >= needed {
		return max(unused, MinBytes), true
	}
	if g.offered > 0 {
		g.End()
	}

	account := g.scope.account
	if needed == 0 {
		if read.MaxBytes == 0 {
			return MinBytes, true
		}
		wanted := 0
		if read.WantsMax {
			wanted = read.MaxBytes
		}
		g.offered, ok = account.Offer(wanted, read.Parallel)
		if ok {
			return max(g.offered, MinBytes), true
		}
	}

	g.lacking = max(needed, MinBytes) - g.held
	if !account.TryHold(g.lacking) {
		return 0, false
	}
	g.held += g.lacking
	return g.held, true
}

// Wait blocks until the memory for which TryBegin has failed is held. It returns the account's error.
func (g *Grant) Wait(ctx context.Context) error {
	if g.scope.waitCtx != nil {
		ctx = g.scope.waitCtx
	}
	if err := g.scope.account.Hold(ctx, g.lacking); err != nil {
		return err
	}
	g.held += g.lacking
	return nil
}

// Need records that a response was withheld, because it has this size. The grant keeps what it holds, so a read that has waited for
// memory before is served ahead of new ones.
func (g *Grant) Need(bytes int) { g.needed = bytes + bytes/marginDivisor }

// Receive moves a response, or a page of it, from the grant into its scope.
func (g *Grant) Receive(bytes int) {
	if g == nil || bytes == 0 {
		return
	}
	fromOffered, fromHeld := min(bytes, g.offered), min(bytes, g.held)
	g.offered -= fromOffered
	g.held -= fromHeld
	g.received += bytes
	g.scope.count(bytes)
	g.scope.account.Adjust(-fromOffered, bytes-fromHeld)
}

// Discard ends the charge for what was received, because the read is repeated.
func (g *Grant) Discard() {
	if g != nil && g.received > 0 {
		g.scope.Drop(g.received)
		g.received = 0
	}
}

// End frees what the response has not used. Another attempt may follow.
func (g *Grant) End() {
	if g == nil {
		return
	}
	if g.offered+g.held > 0 {
		g.scope.account.Adjust(-g.offered, -g.held)
		g.scope.account.Trim()
	}
	g.offered = 0
	g.held = 0
}
