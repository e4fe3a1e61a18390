package authz

import (
	"context"
	"sync"
	"sync/atomic"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard/access"
)

// longRequest is a stream or a wait for a lock, which may last for days. It is authorized again whenever the rules change,
// and cancelled if its caller may no longer have it.
type longRequest struct {
	login     *Login
	authorize func(*Caller) error // returns an error if the caller may no longer have it
	cancel    func(error)         // may be called several times
	expired   bool                // EndExpiredRequests has handled the expiry of its token
}

// longRequests are the long requests of a node that have not ended.
type longRequests struct {
	lastRules atomic.Pointer[access.Rules] // rules by which all requests were authorized last; nil: the node has no rules yet

	mu           sync.Mutex // guards openRequests
	openRequests map[*longRequest]struct{}
}

// AuthorizeWhileOpen authorizes a long request now, and again after each change of the rules until done is called. cancel is
// called with the error once the caller may no longer have it.
func (a *Authenticator) AuthorizeWhileOpen(ctx context.Context, authorize func(*Caller) error, cancel func(error)) (done func(), err error) {
	return a.authorizeWhileOpen(ctx, a.Caller, authorize, cancel)
}

// RequireLocalLoginWhileOpen is AuthorizeWhileOpen for a request that needs only valid credentials, and no majority.
func (a *Authenticator) RequireLocalLoginWhileOpen(ctx context.Context, cancel func(error)) (done func(), err error) {
	return a.authorizeWhileOpen(ctx, a.LocalCaller, func(c *Caller) error { return c.RequireLoginUnlessObserving().Err() }, cancel)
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

	// Authorize the request after it was added: Reauthorize may have run for newer rules just before.
	if err := authorize(identify(context.WithValue(ctx, loginKey{}, r.login))); err != nil {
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
		// Not lastCaller: it has no token once a message on the stream has noticed the expiry.
		if valid := r.login.lastValidCaller.Load(); r.expired || valid == nil || !valid.tokenExpired() {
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
