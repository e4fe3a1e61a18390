package sim

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/test/harness/check"
)

// renewalLine returns the request that renews the ticket in a response.
func renewalLine(ticket keyedResponse) string {
	return fmt.Sprintf("POST locks/%s?token=%s&lease=%s", ticket.field("lock"), ticket.field("token"), ticket.field("lease"))
}

// TestEnqueueOverHTTP: a ticket from ?enqueue lasts across requests and nodes, until it is released or no longer renewed.
func TestEnqueueOverHTTP(t *testing.T) {
	enqueue := keyedRequest{key: "k", line: "POST locks/job?ttl=5s&enqueue"}

	withHeldLock(t, "free", func(t *testing.T, l heldLock) {
		l.release()
		grant := enqueue.want(t, l.cluster, "n1", http.StatusOK)
		keyedRequest{line: renewalLine(grant)}.want(t, l.cluster, "n2", http.StatusOK)
	})
	withHeldLock(t, "granted", func(t *testing.T, l heldLock) {
		ticket := enqueue.want(t, l.cluster, "n1", http.StatusAccepted)
		if retry := enqueue.want(t, l.cluster, "n2", http.StatusAccepted); retry != ticket || ticket.field("waiting") != "true" {
			t.Fatalf("got %v and then %v, want the same waiting ticket", ticket, retry)
		}

		// Neither a timeout nor a disconnect ends the ticket, and a wait may be longer than the TTL.
		wait := keyedRequest{key: "ignored", line: renewalLine(ticket) + "&wait=20s"}
		keyedRequest{line: renewalLine(ticket)}.want(t, l.cluster, "n1", http.StatusAccepted)
		wait.want(t, l.cluster, "n2", http.StatusAccepted)
		l.abandon(wait)
		time.Sleep(3 * time.Second)
		l.wantTickets(2)

		time.AfterFunc(time.Second, l.release)
		if grant := wait.want(t, l.cluster, "n3", http.StatusOK); grant.field("token") != ticket.field("token") || grant.field("waiting") != "" {
			t.Fatalf("got %v, want a grant of %v", grant, ticket)
		}
	})
	withHeldLock(t, "gives up", func(t *testing.T, l heldLock) {
		ticket := enqueue.want(t, l.cluster, "n1", http.StatusAccepted)
		keyedRequest{key: "leave", line: "DELETE locks/job?token=" + ticket.field("token")}.want(t, l.cluster, "n2", http.StatusOK)
		l.wantTickets(1)
		keyedRequest{line: renewalLine(ticket) + "&wait=1s"}.want(t, l.cluster, "n3", http.StatusNotFound)
	})
	withHeldLock(t, "dies", func(t *testing.T, l heldLock) {
		ticket := enqueue.want(t, l.cluster, "n1", http.StatusAccepted)
		l.abandon(keyedRequest{line: renewalLine(ticket) + "&wait=4m"})
		time.Sleep(6 * time.Second)
		l.wantTickets(1)
	})
	withHeldLock(t, "invalid", func(t *testing.T, l heldLock) {
		ticket := enqueue.want(t, l.cluster, "n1", http.StatusAccepted)
		for _, line := range []string{
			enqueue.line + "&wait=1s",
			renewalLine(ticket) + "&ttl=5s",
			renewalLine(ticket) + "&enqueue",
			"POST locks/job?token=" + ticket.field("token"),
			"POST locks/job?token=0&lease=" + ticket.field("lease"),
		} {
			keyedRequest{line: line}.want(t, l.cluster, "n1", http.StatusBadRequest)
		}

		// A waiter cannot pass for the holder.
		keyedRequest{line: fmt.Sprintf("POST locks/job?token=%d&lease=%s", l.token, ticket.field("lease"))}.want(t, l.cluster, "n1", http.StatusConflict)
	})
}

// awaitOverHTTP is the loop of a client that waits for an enqueued ticket. It returns the first definite response other than 202.
func awaitOverHTTP(ctx context.Context, c *Cluster, ticket keyedResponse, ttl time.Duration) keyedResponse {
	req := keyedRequest{token: c.Token, line: fmt.Sprint(renewalLine(ticket), "&wait=", (ttl / 3).Truncate(time.Millisecond))}
	for node := 0; ctx.Err() == nil; {
		attemptCtx, cancel := context.WithTimeout(ctx, ttl/3+ttl/5)
		resp, err := req.send(attemptCtx, c, c.Names()[node])
		cancel()

		switch {
		case err != nil || resp.status >= http.StatusInternalServerError:
			node = (node + 1) % len(c.Names())
			sleepFor(ctx, 100*time.Millisecond)
		case resp.status != http.StatusAccepted:
			return resp
		}
	}
	return keyedResponse{}
}

// TestWaitersKeepTheirPlaces: waiters in Go and over HTTP keep their tickets for hours, while nodes restart or hang and the
// lock's slot moves. They then get the lock in order.
func TestWaitersKeepTheirPlaces(t *testing.T) {
	rounds, pause := 18, 10*time.Minute
	if testing.Short() {
		rounds, pause = 9, 10*time.Second
	}
	withSettledCluster(t, Config{Nodes: 3, Shards: 1}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		var waiters sync.WaitGroup
		defer waiters.Wait()
		ctx, cancel := context.WithCancel(t.Context())
		session, err := concurrency.NewSession(cl)
		noError(t, err)
		defer session.Close(ctx)
		defer cancel()
		holder, err := session.Mutex("job").Lock(ctx)
		noError(t, err)

		granted := make(chan string, 4)
		for _, mutex := range []*concurrency.Mutex{session.Mutex("job"), session.Mutex("job", concurrency.Reentrant("me"))} {
			ticket := keyedRequest{line: "POST locks/job?ttl=30s&enqueue"}.want(t, c, "n1", http.StatusAccepted)
			waiters.Go(func() {
				granted <- awaitOverHTTP(ctx, c, ticket, 30*time.Second).field("token")
				_, _ = keyedRequest{line: "DELETE locks/job?token=" + ticket.field("token")}.send(ctx, c, "n1") // if it fails, the lease expires
			})
			waiters.Go(func() {
				err := mutex.Do(ctx, func(_ context.Context, token uint64) error {
					granted <- fmt.Sprint(token)
					return nil
				})
				if err != nil && ctx.Err() == nil {
					t.Errorf("a Go waiter has failed: %v", err)
				}
			})
			time.Sleep(time.Second)
		}

		waitingTokens := func() (tokens []string) {
			state, err := cl.LockState(ctx, "job")
			noError(t, err)
			for _, ticket := range state.Queue[state.Holding:] {
				tokens = append(tokens, fmt.Sprint(ticket.Token))
			}
			return tokens
		}
		want := waitingTokens()
		if len(want) != cap(granted) {
			t.Fatalf("got the waiters %v, want %d", want, cap(granted))
		}

		for round := range rounds {
			switch node := c.Names()[round/3%3]; round % 3 {
			case 0:
				c.StopNode(node)
				time.Sleep(time.Minute)
				c.StartNode(node)
			case 1:
				c.Net.SetPaused(node, true)
				time.Sleep(time.Minute)
				c.Net.SetPaused(node, false)
			case 2:
				m, err := cl.Admin().ClusterMap(ctx)
				noError(t, err)
				for _, change := range []client.ShardChange{{Add: 1}, {Remove: []uint32{m.Owners[slot.Of([]byte("job"))]}}} {
					_, _, err := cl.Admin().Reshard(ctx, change, false /* dryRun */)
					noError(t, err)
					noError(t, check.AwaitNoMoves(timeoutContext(t, 10*time.Minute), cl))
				}
			}
			time.Sleep(pause)
			if got := waitingTokens(); !slices.Equal(got, want) {
				t.Fatalf("after round %d: got the waiters %v, want %v", round, got, want)
			}
		}

		noError(t, holder.Unlock(ctx))
		for _, token := range want {
			select {
			case got := <-granted:
				if got != token {
					t.Fatalf("got a grant of %q, want %s of %v", got, token, want)
				}
			case <-time.After(time.Second):
				t.Fatalf("got no grant, want %s of %v", token, want)
			}
		}
	})
}
