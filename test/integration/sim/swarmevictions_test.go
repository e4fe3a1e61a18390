package sim

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/http"
	"slices"
	"strconv"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/harness/history"
)

const (
	evictions = "evictions"

	pathEvictionNoticed = "eviction noticed by a live session"
	pathWaiterSucceeded = "enqueued waiter succeeded an evicted holder"
)

var _ = registerFeatures(feature{
	name:    evictions,
	percent: 15,
	uses:    history.DedupeSpace | history.LeaseMemory,
	paths:   []string{pathEvictionNoticed, pathWaiterSucceeded},
	start:   startEvictions,
})

// startEvictions evicts a holder in Go while a waiter is enqueued over HTTP, and then that waiter.
func startEvictions(s *swarm) {
	s.cluster.ClientHost(keyedHost)
	s.runClients(evictions, clientsPerWorkload, func(ctx context.Context, cl *client.Client, number int, rng *rand.Rand) {
		web := s.newRetryingClient(evictions, number)
		// A fault can leave a ticket until its lease expires, so each round has a lock of its own.
		for round := 0; sleepFor(ctx, durationBelow(rng, time.Second)); round++ {
			r := evictionRound{swarm: s, client: cl, web: web, rng: rng, name: fmt.Sprintf("evicted-%d-%d", number, round)}
			if err := r.run(ctx); ctx.Err() == nil {
				s.recorder.RecordCall(evictions, number, history.CallLock, err)
			}
		}
	})
}

type evictionRound struct {
	swarm  *swarm
	client *client.Client
	web    *retryingClient
	rng    *rand.Rand
	name   string
}

func (r evictionRound) run(ctx context.Context) error {
	s := r.swarm
	ttl := s.shortTTL()
	session, err := concurrency.NewSession(r.client, concurrency.TTL(ttl))
	if err != nil {
		return err
	}
	defer func() { _ = session.Close(s.deadline(3 * time.Second)) }() // if this fails, the leases expire

	kind := oneOf(r.rng, slices.Sorted(maps.Keys(kindsOfLocks))...)
	held, err := kindsOfLocks[kind](s.deadline(3*time.Second), session, r.name)
	if err != nil {
		return err
	}
	// The tag puts this lock into the same slot, so that two reentrant locks share a lease.
	other, err := kindsOfLocks["reentrant"](s.deadline(3*time.Second), session, "{"+r.name+"}/other")
	if err != nil {
		return err
	}

	enqueuedAt := time.Now()
	ticket, _ := r.web.write(ctx, acquireLine(r.name)+"&enqueue")
	if ticket.status != http.StatusAccepted {
		return nil // the request has recorded its own outcome
	}
	r.renewTicket(ticket, enqueuedAt)

	if err := r.evict(held.Token()); err != nil {
		return err
	}
	// Every renewal fails from now on, and the session cannot outlast the last successful one by a TTL.
	if !isLostWithin(held, ttl) {
		s.report(fmt.Errorf("%s: the holder of a %s was not told of its eviction", r.name, kind))
	}
	if isLostWithin(other, time.Millisecond) && session.Err() == nil && !s.has("clock-faults") {
		s.report(fmt.Errorf("%s: the eviction from a %s has taken another lock of the session", r.name, kind))
	}
	if session.Err() == nil {
		s.reached(pathEvictionNoticed)
	}

	if r.renewTicket(ticket, enqueuedAt) != http.StatusOK {
		return nil
	}
	s.reached(pathWaiterSucceeded)
	token, _ := strconv.ParseUint(ticket.field("token"), 10, 64) // the renewal has accepted it
	if err := r.evict(token); err != nil {
		return err
	}
	if resp := r.web.sendOnce(renewalLine(ticket)); resp.field("token") != "" {
		s.report(fmt.Errorf("%s: a renewal has succeeded after an eviction: %v", r.name, resp))
	}
	return nil
}

// renewTicket waits briefly for an enqueued ticket, which must exist until its lease can expire, and returns the status.
func (r evictionRound) renewTicket(ticket keyedResponse, enqueuedAt time.Time) (status int) {
	resp := r.web.sendOnce(renewalLine(ticket) + oneOf(r.rng, "", "&wait=1ms", "&wait=500ms"))
	isGone := resp.status == http.StatusNotFound || resp.status == http.StatusConflict
	if isGone && time.Since(enqueuedAt) < keyedTTL && !r.swarm.has("clock-faults") {
		r.swarm.report(fmt.Errorf("%s: the waiter %v has lost its place: %v", r.name, ticket, resp))
	}
	return resp.status
}

// evict removes a ticket by its token. A release of all holders could hit the successor of one that has just expired.
func (r evictionRound) evict(token uint64) error {
	evict := kindsOfEvictions[oneOf(r.rng, "token", "token by force")]
	err := evict(r.swarm.deadline(3*time.Second), r.client, r.name, token)
	if errors.Is(err, client.ErrNotHeld) {
		return client.ErrLeaseNotFound // it has expired first, because nothing else removes the ticket
	}
	return err
}
