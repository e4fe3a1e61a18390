package sim

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/url"
	"strings"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/harness/history"
)

const (
	idempotencyKeys    = "idempotency-keys"
	pathReplayedHTTP   = "replayed HTTP response"
	pathReplayedIssued = "replayed response to an issued key"
	pathBatchedTxn     = "transaction in an HTTP batch"
	keyedTTL           = 30 * time.Second
)

var _ = registerFeatures(feature{
	name:    idempotencyKeys,
	percent: 25,
	uses:    history.DedupeSpace | history.LeaseMemory,
	paths:   []string{pathReplayedHTTP, pathReplayedIssued, pathBatchedTxn},
	start:   startIdempotencyKeys,
})

// retryingClient is the only writer of its keys, so it knows the response that exactly one execution must give.
type retryingClient struct {
	swarm            *swarm
	rng              *rand.Rand
	workload         string
	number, requests int
	book             *keyBook      // nil if it chooses its own keys
	isPaced          bool          // its caller pauses between requests
	patience         time.Duration // of most attempts; 0 means 3 s
}

// newRetryingClient returns a client that uses issued keys if its number is odd.
func (s *swarm) newRetryingClient(workload string, number int) *retryingClient {
	c := &retryingClient{swarm: s, rng: s.random(workload, number), workload: workload, number: number}
	if number%2 == 1 {
		c.book = newKeyBook(true /* isClient */)
	}
	return c
}

func startIdempotencyKeys(s *swarm) {
	s.cluster.ClientHost(keyedHost)
	for number := range clientsPerWorkload {
		c := s.newRetryingClient(idempotencyKeys, number)
		s.clients.run(func(ctx context.Context) {
			// A request that outlives its key has an unknown effect, so the client starts over with other names.
			for generation := 0; ctx.Err() == nil; generation++ {
				name := fmt.Sprintf("idempotent-%d-%d", number, generation)
				for round := 1; c.runRound(ctx, name, round); {
					round++
				}
			}
		})
	}
}

func (c *retryingClient) runRound(ctx context.Context, name string, round int) bool {
	began := time.Now()
	var resp keyedResponse
	expect := func(line, field string, want any) (ok bool) {
		resp, ok = c.write(ctx, line)
		if resp.status == http.StatusNotFound && time.Since(began) > keyedTTL { // the lease has expired
			return false
		}
		if ok && resp.field(field) != fmt.Sprint(want) {
			c.swarm.report(fmt.Errorf("%s: got %v, want %s %v", line, resp, field, want))
			return false
		}
		return ok
	}

	const swap = `POST txn {"if":[{"key":"%[1]s/a","version":%[2]d}],"then":[{"put":{"key":"%[1]s/a","text":""}},{"put":{"key":"%[1]s/b","text":""}}]}`
	return expect("POST keys/"+name+"?add=1", "number", round) &&
		expect(fmt.Sprintf(swap, name, round-1), "succeeded", true) &&
		expect("DELETE keys/"+name+"/b", "deleted", 1) &&
		expect(fmt.Sprint("POST queues/", name, " ", round), "pushed", 1) &&
		expect("POST queues/"+name+"/pop", "text", round) &&
		expect("POST queues/"+name+"/"+resp.field("id")+"/nack", "error", "") &&
		expect("POST queues/"+name+"/pop", "text", round) &&
		expect("DELETE queues/"+name+"/"+resp.field("id"), "error", "") &&
		expect("POST leases?ttl="+keyedTTL.String()+"&lock="+name, "error", "") &&
		expect("POST locks/"+name+"?lease="+resp.field("lease"), "lock", name) &&
		expect("DELETE leases/"+resp.field("lease"), "error", "")
}

// write sends overlapping duplicates of a request to random nodes until one gets a definite response.
func (c *retryingClient) write(ctx context.Context, line string) (first keyedResponse, ok bool) {
	return c.send(ctx, c.newRequest(line))
}

func (c *retryingClient) newRequest(line string) keyedRequest {
	if uses, _ := resourcesOf(c.swarm.features); uses&history.DedupeSpace == 0 {
		c.swarm.report(fmt.Errorf("%s sends idempotency keys, so its feature must declare that it uses DedupeSpace", c.workload))
	}
	c.requests++
	return keyedRequest{key: fmt.Sprint(c.workload, "/", c.number, "/", c.requests), token: c.swarm.cluster.Token, line: line, book: c.book}
}

// send is write for a request whose attempts each append one of the suffixes, if there are any.
func (c *retryingClient) send(ctx context.Context, req keyedRequest, suffixes ...string) (first keyedResponse, ok bool) {
	s := c.swarm
	line := req.line
	if !c.isPaced {
		sleepFor(ctx, durationBelow(c.rng, time.Second))
	}
	began := time.Now()
	expiry := began.Add(min(s.config.Retention.Dedupe/2, time.Minute))

	for !ok && sleepFor(ctx, 100*time.Millisecond) && time.Now().Before(expiry) {
		var responses [2]keyedResponse
		var sending sync.WaitGroup
		shortAttempts := 0
		for i := range responses {
			node, delay := oneOf(c.rng, s.cluster.GatewayNodes()...), durationBelow(c.rng, s.scaled(20*time.Millisecond))
			patience := cmp.Or(c.patience, 3*time.Second)
			timeout := oneOf(c.rng, durationBelow(c.rng, 20*time.Millisecond), patience, patience)
			if timeout < time.Second {
				shortAttempts++
			}
			attempt := req
			// Its duplicate arrives alone, as the retry of a client does.
			attempt.isBatched = i == 0 && c.workload == idempotencyKeys && strings.HasPrefix(line, "POST txn {")
			if len(suffixes) > 0 {
				attempt.line += oneOf(c.rng, suffixes...)
			}
			sending.Go(func() {
				time.Sleep(delay)
				if resp, err := attempt.send(s.deadline(timeout), s.cluster, node); err == nil {
					responses[i] = resp
					if attempt.isBatched && resp.status == http.StatusOK {
						s.reached(pathBatchedTxn)
					}
				}
			})
		}
		sending.Wait()

		err := fmt.Errorf("%w: %s: %v", client.ErrUnavailable, line, responses)
		isProvoked := shortAttempts == len(responses)
		for _, resp := range responses {
			if shortAttempts > 0 && strings.Contains(resp.body, "superseded this request") { // by the duplicate that then gave up
				isProvoked = true
			}
			if strings.Contains(resp.body, "request_expired") && req.isAcknowledged() {
				return resp, false
			}
			// The workload sends some replays very late.
			loss := errors.Join(lossIn(resp.body), history.ErrProvoked)
			switch isExcused := s.disturbed().Excuses(history.Current, loss); {
			case isExcused && history.WasExecuted(loss):
				return resp, false
			case isExcused:
				isProvoked = true
			case strings.Contains(resp.body, "cannot be replayed"): // a limit has rejected this duplicate, which counts as an outage
			default:
				s.report(s.disturbed().CheckLoss(history.Current, loss))
			}
			if resp.status == 0 || resp.status == http.StatusServiceUnavailable || resp.status == http.StatusGatewayTimeout {
				continue
			}

			err = nil
			switch {
			case time.Now().After(expiry), strings.Contains(resp.body, "request_expired"):
			case !ok:
				first, ok = resp, true
			case resp.isWithdrawn() && first.isWithdrawn():
			case resp.isOverQuota() && first.isOverQuota():
				s.reached(pathFinalRejection)
			case s.omitsEndedDelivery(line, began, first, resp):
			case s.omitsEndedDelivery(line, began, resp, first):
				first = resp
			case resp != first && !resp.mayHaveExpired() && !first.mayHaveExpired():
				s.report(fmt.Errorf("%s: got both %v and %v, want equal responses", line, first, resp))
			case req.book != nil:
				s.reached(pathReplayedIssued)
			default:
				s.reached(pathReplayedHTTP)
			}
		}
		if err != nil && isProvoked {
			err = errors.Join(err, history.ErrProvoked)
		}
		s.recorder.RecordCall(c.workload, c.number, history.CallPut, err)
	}
	return first, ok
}

// omitsEndedDelivery reports whether one duplicate of a pop got a message, and the other none because that delivery is over.
func (s *swarm) omitsEndedDelivery(line string, sent time.Time, delivery, empty keyedResponse) bool {
	rest, isQueue := strings.CutPrefix(line, "POST queues/")
	name, query, isPop := strings.Cut(rest, "/pop?")
	if !isQueue || !isPop || delivery.status != http.StatusOK || empty.status != http.StatusNoContent {
		return false
	}

	params, err := url.ParseQuery(strings.TrimSpace(query))
	s.report(err)
	if visibility, err := time.ParseDuration(params.Get("visibility")); err == nil && time.Since(sent) >= visibility {
		return true
	}
	found, err := concurrency.NewQueue(s.admin, name).Find(s.deadline(recoverTimeout), delivery.field("id"))
	if err != nil {
		return errors.Is(err, concurrency.ErrNoMessage) || !s.isFaultless()
	}
	return found.State != concurrency.StateTaken || found.ID != delivery.field("id")
}

// isWithdrawn reports whether a lock request has left the queue. The reason depends on whether the lock is free by now.
func (r keyedResponse) isWithdrawn() bool {
	return strings.Contains(r.body, `"locked"`) || strings.Contains(r.body, "has left its queue")
}

// isOverQuota reports whether a quota has rejected this attempt or another one.
func (r keyedResponse) isOverQuota() bool {
	return strings.Contains(r.body, `"over_quota"`) || strings.Contains(r.body, `"attempt_void"`)
}

// lossIn returns the error of an HTTP response that lacks the outcome of its write, its result, or that of an operation in its
// transaction. It returns nil for other responses.
func lossIn(body string) error {
	switch {
	case strings.Contains(body, "answer_lost"), strings.Contains(body, client.ErrAnswerLost.Error()):
		return fmt.Errorf("%w: %s", client.ErrAnswerLost, body)
	case strings.Contains(body, "request_expired"), strings.Contains(body, client.ErrRequestExpired.Error()):
		return fmt.Errorf("%w: %s", client.ErrRequestExpired, body)
	}
	return nil
}

// mayHaveExpired reports whether the response may be due to a lease that expired between two attempts.
func (r keyedResponse) mayHaveExpired() bool {
	return r.status == http.StatusNotFound || strings.Contains(r.body, "was granted, but")
}
