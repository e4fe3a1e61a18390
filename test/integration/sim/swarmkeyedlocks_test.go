package sim

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/history"
)

const (
	keyedLocks = "keyed-locks"
	keyFlood   = "key-flood"

	pathStaleGrant    = "replay of a released grant rejected"
	pathAbandonedWait = "abandoned lock wait withdrawn"
	pathKeyShare      = "share of idempotency keys used up"
)

var _ = registerFeatures(
	feature{
		name:    keyedLocks,
		percent: 15,
		uses:    history.DedupeSpace | history.LeaseMemory,
		paths:   []string{pathStaleGrant, pathAbandonedWait},
		start:   startKeyedLocks,
	},
	feature{
		name:    keyFlood,
		percent: 5,
		needs:   []string{"auth"},
		// With a short retention, the small table never fills. A slot move can overflow it whatever the shares, by merging the
		// records of two shards.
		uses:      history.Dedupe | slotOwners,
		disturbs:  history.DedupeSpace,
		paths:     []string{pathKeyShare},
		configure: func(s *swarm) { s.config.Retention.DedupeRecords = 2048 },
		start:     startKeyFlood,
	},
)

// startKeyedLocks runs lock requests with idempotency keys that wait, and whose retries have more or less time left.
func startKeyedLocks(s *swarm) {
	s.cluster.ClientHost(keyedHost)
	for number := range clientsPerWorkload {
		c := s.newRetryingClient(keyedLocks, number)
		s.clients.run(func(ctx context.Context) {
			// A fault can leave a ticket until its lease expires, so each round has a lock of its own.
			for round := 0; ctx.Err() == nil; round++ {
				name := fmt.Sprintf("keyed-lock-%d-%d", number, round)
				holder, _ := c.write(ctx, acquireLine(name))
				if holder.status != http.StatusOK {
					continue
				}

				c.renew(ctx, holder)
				oneOf(c.rng, c.waitForHandover, c.abandonWait)(ctx, name, holder)
			}
		})
	}
}

func acquireLine(name string) string { return "POST locks/" + name + "?ttl=" + keyedTTL.String() }

func (c *retryingClient) renew(ctx context.Context, grant keyedResponse) {
	resp, ok := c.write(ctx, "POST leases/"+grant.field("lease"))
	if ok && resp.field("lease") != grant.field("lease") && resp.status != http.StatusNotFound {
		c.swarm.report(fmt.Errorf("renewal of %v: got %v", grant, resp))
	}
}

// waitForHandover waits for a lock while its holder releases it. A grant must last until it is released, and no longer.
func (c *retryingClient) waitForHandover(ctx context.Context, name string, holder keyedResponse) {
	s := c.swarm
	release := keyedRequest{token: s.cluster.Token, line: "DELETE locks/" + name + "?token=" + holder.field("token")}
	node, delay := oneOf(c.rng, s.cluster.GatewayNodes()...), durationBelow(c.rng, 2*time.Second)
	var releasing sync.WaitGroup
	defer releasing.Wait()
	releasing.Go(func() {
		time.Sleep(delay)
		_, _ = release.send(s.deadline(3*time.Second), s.cluster, node) // if it fails, the wait times out
	})

	began := time.Now()
	wait := c.newRequest(acquireLine(name))
	grant, _ := c.send(ctx, wait, "&wait=2s", "&wait=2s", "&wait=500ms", "&wait=1ms")
	if grant.status != http.StatusOK {
		return
	}

	// The attempts that were cut short must not withdraw the grant.
	sleepFor(ctx, durationBelow(c.rng, 5*time.Second))
	released, _ := c.write(ctx, "DELETE locks/"+name+"?token="+grant.field("token"))
	mustHold := time.Since(began) < min(keyedTTL, s.config.Retention.Dedupe/2) && !s.has("clock-faults")
	if strings.Contains(released.body, "not_held") && mustHold {
		s.report(fmt.Errorf("%s: the grant %v was withdrawn", name, grant))
	}
	if released.status != http.StatusOK {
		return
	}

	replay, ok := c.send(ctx, wait, "&wait=0", "&wait=1s")
	if replay.field("token") == grant.field("token") {
		s.report(fmt.Errorf("%s: a released grant was replayed: %v", name, replay))
	} else if ok {
		s.reached(pathStaleGrant)
	}
}

// abandonWait disconnects during a wait, and never retries. Only a fault may keep the node from withdrawing the ticket.
func (c *retryingClient) abandonWait(ctx context.Context, name string, holder keyedResponse) {
	s := c.swarm
	wait := c.newRequest(acquireLine(name) + "&wait=2s")
	_, _ = wait.send(timeoutContext(s.t, durationBelow(c.rng, time.Second)), s.cluster, oneOf(c.rng, s.cluster.GatewayNodes()...))
	if !sleepFor(ctx, 4*time.Second+s.scaled(2*time.Second)) {
		return
	}

	state, err := s.admin.LockState(s.deadline(3*time.Second), name)
	switch {
	case err != nil:
	case state.Waiting == 0:
		s.reached(pathAbandonedWait)
	case s.has(noFaults):
		s.report(fmt.Errorf("%s: an abandoned wait left a ticket behind %v: %+v", name, holder, state.Queue))
	}
}

// startKeyFlood makes one user send more keyed writes than a shard can remember. The keys of another user must keep working.
func startKeyFlood(s *swarm) {
	write := func(cl *client.Client, key, idempotencyKey string) error {
		ctx, cancel := context.WithTimeout(s.t.Context(), s.callTimeout())
		defer cancel()
		req, err := cl.Internal().ClaimIdempotencyKey(ctx, idempotencyKey, 0 /* fingerprint */)
		if err == nil {
			_, err = cl.Put(req.Bind(ctx), key, nil)
		}
		return err
	}
	connect := func(user string) *client.Client {
		return s.cluster.Connect(user, client.Config{Token: s.tokenForPrefix(user, user+"/")})
	}

	flooder := connect("flooder")
	for number := range 8 {
		s.clients.run(func(ctx context.Context) {
			for i := 0; sleepFor(ctx, 50*time.Millisecond); i++ {
				err := write(flooder, "flooder/key", fmt.Sprint(number, "/", i))
				if err != nil && strings.Contains(err.Error(), "has used its share") {
					s.reached(pathKeyShare)
				}
			}
		})
	}

	if !s.has(noFaults) { // several leader changes can let the flood fill the table, which then rejects keys for a minute
		s.slowWork = append(s.slowWork, keyFlood)
	}
	neighbor := connect("neighbor")
	s.clients.run(func(ctx context.Context) {
		for i := 0; sleepFor(ctx, 3*time.Second); i++ {
			err := write(neighbor, fmt.Sprint("neighbor/", i%8), fmt.Sprint(i))
			if err != nil && strings.Contains(err.Error(), "idempotency keys") && s.has(noFaults) {
				s.reportMiss(fmt.Errorf("a flood of another user has blocked a keyed write: %w", err))
				return
			}
			s.recorder.RecordCall(keyFlood, 0, history.CallPut, err)
		}
	})
}
