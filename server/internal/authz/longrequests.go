package authz

import (
	"context"
	"sync"
	"sync/atomic"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard/access"
)

// longRequest is a stream or a lock wait, which may last for days. It is reauthorized whenever the rules change, and
// canceled if its caller has lost permission.
type longRequest struct {
	login     *Login
	authorize func(*Caller) error // fails if the caller lacks permission
	cancel    func(error)         // may be called several times
	expired   bool                // EndExpiredRequests has handled the expiry of its token
}

// longRequests is the set of a node's open long requests.
type longRequests struct {
	// lastRules holds the rules of the latest Reauthorize, or nil if the node has no rules yet.
	lastRules atomic.Pointer[access.Rules]

	mu           sync.Mutex // guards openRequests
	openRequests map[*longRequest]struct{}
}

// AuthorizeWhileOpen authorizes a long request now, and again after each rule change until done is called. If a later
// check fails, it calls cancel with the error.
func (a *Authenticator) AuthorizeWhileOpen(
	ctx context.Context, authorize func(*Caller) error, cancel func(error),
) (done func(), err error) {
	return a.authorizeWhileOpen(ctx, a.Caller, authorize, cancel)
}

// RequireLocalLoginWhileOpen is AuthorizeWhileOpen for a request that needs only valid credentials, and no majority.
func (a *Authenticator) RequireLocalLoginWhileOpen(ctx context.Context, cancel func(error)) (done func(), err error) {
	requireLogin := func(c *Caller) error { return c.RequireLoginUnlessObserving().Err() }
	return a.authorizeWhileOpen(ctx, a.LocalCaller, requireLogin, cancel)
}

func (a *Authenticator) authorizeWhileOpen(
	ctx context.Context, identify func(context.Context) *Caller, authorize func(*Caller) error, cancel func(error),
) (done func(), err error) {
	r := &longRequest{login: a.Login(ctx), authorize: authorize, cancel: cancel}
	a.authorizedRequests.mu.Lock()
	if a.authorizedRequests.openRequests == nil {
		a.authorizedRequests.openRequests = make(map[*longRequest]struct{})
	}
	a.authorizedRequests.openRequests[r] = struct{}{}
	a.authorizedRequests.mu.Unlock()

	done = func() {
		a.authorizedRequests.mu.Lock()
		delete(a.authorizedRequests.openRequests, r)
		a.authorizedRequests.mu.Unlock()
	}

	// Authorize only after registering the request, so that a concurrent rule change cannot be missed.
	caller := identify(context.WithValue(ctx, loginKey{}, r.login))
	if err := authorize(caller); err != nil {
		done()
		return nil, err
	}
	return done, nil
}

// Reauthorize cancels the long requests that new rules do not allow. What a stream still sends after that is older than the
// rules, or allowed by them.
func (a *Authenticator) Reauthorize(_ context.Context, rules *access.Rules) {
	a.authorizedRequests.lastRules.Store(rules)
	for _, r := range a.listLongRequests() {
		c := unrestrictedCaller
		if rules.AuthMode() != kvdpb.AccessState_RIGHTS_OFF {
			c = r.login.enforcedCaller(rules)
		} else if rules.Syncing() {
			c = r.login.bannedCaller(rules)
		}
		if err := r.authorize(c); err != nil {
			r.cancel(err)
		}
	}
}

// EndExpiredRequests cancels the long requests whose token has expired. It is called several times a second, so it
// checks little more than the time. It must not be called concurrently.
func (a *Authenticator) EndExpiredRequests() {
	rules := a.authorizedRequests.lastRules.Load()
	if rules == nil || rules.AuthMode() == kvdpb.AccessState_RIGHTS_OFF {
		return
	}

	for _, r := range a.listLongRequests() {
		// lastCaller would not work: it loses its token once a message on the stream notices the expiry.
		valid := r.login.lastValidCaller.Load()
		newlyExpired := !r.expired && valid != nil && valid.tokenExpired()
		if !newlyExpired {
			continue
		}

		c := r.login.callerByRules(rules)
		r.expired = c.loginErr != nil
		if err := r.authorize(c); err != nil {
			r.cancel(err)
		}
	}
}

func (a *Authenticator) listLongRequests() []*longRequest {
	a.authorizedRequests.mu.Lock()
	defer a.authorizedRequests.mu.Unlock()
	requests := make([]*longRequest, 0, len(a.authorizedRequests.openRequests))
	for r := range a.authorizedRequests.openRequests {
		requests = append(requests, r)
	}
	return requests
}
