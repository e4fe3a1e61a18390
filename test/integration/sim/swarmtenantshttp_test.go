package sim

import (
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/url"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

// httpTenantWorker is the loop of "Many queues" in docs/using/other-languages.md, for a tenantRound. Each request goes to a random node.
// It sends no idempotency keys, so the jobs of a lost response return after their visibility timeout.
type httpTenantWorker struct {
	round *tenantRound
	rng   *rand.Rand
}

func (w httpTenantWorker) run(ctx context.Context) {
	for ctx.Err() == nil {
		messages := w.pop(ctx)
		if len(messages) == 0 {
			sleepFor(ctx, w.round.interval/4)
			continue
		}

		outcomes := make([]map[string]string, len(messages))
		var handlers sync.WaitGroup
		for i, m := range messages {
			handlers.Go(func() { outcomes[i] = w.handle(ctx, m) })
		}
		handlers.Wait()
		w.settle(ctx, outcomes)
	}
}

// pop either waits, or requests a source first.
func (w httpTenantWorker) pop(ctx context.Context) []jsonapi.Delivery {
	t := w.round
	limit, from := fmt.Sprint("?max_in_flight=", t.limit), fmt.Sprint("&wait=", t.visibility)
	if w.rng.IntN(2) == 0 {
		var found jsonapi.Source
		if !w.send(ctx, http.MethodGet, "source"+limit+from, &found) {
			return nil
		}
		from = fmt.Sprint("&source=", found.Source)
	}

	var got jsonapi.SetDeliveries
	w.send(ctx, http.MethodPost, fmt.Sprint("pop", limit, from, "&visibility=", t.visibility, "&count=", oneOf(w.rng, 1, 4)), &got)
	return got.Messages
}

// handle returns the outcome of a job.
func (w httpTenantWorker) handle(ctx context.Context, m jsonapi.Delivery) map[string]string {
	jobCtx, cancel := context.WithCancel(ctx) // it identifies the run
	defer cancel()
	outcome := map[string]string{"queue": m.Queue, "id": m.ID, "outcome": "ack"}
	if err := w.round.handler(true /* isLimited */)(jobCtx, concurrency.Message{Queue: m.Queue, Value: []byte(*m.Text)}); err != nil {
		outcome["outcome"] = "release"
	}
	return outcome
}

// settle retries until it gets a response, or the round is over.
func (w httpTenantWorker) settle(ctx context.Context, outcomes []map[string]string) {
	t := w.round
	body, err := json.Marshal(map[string]any{"jobs": outcomes})
	t.swarm.report(err)

	var got jsonapi.SetSettled
	for !w.send(ctx, http.MethodPost, "settle "+string(body), &got) {
		if !sleepFor(ctx, t.interval) {
			return
		}
	}
	if len(got.Missing)+len(got.Rejected) == 0 {
		t.swarm.reached(pathTenantsOverHTTP)
	}
}

// send reports whether the response has a body.
func (w httpTenantWorker) send(ctx context.Context, method, rest string, into any) bool {
	t, s := w.round, w.round.swarm
	ctx, cancel := context.WithTimeout(ctx, t.visibility+s.longCallTimeout()+time.Second)
	defer cancel()
	req := keyedRequest{token: s.cluster.Token, line: method + " queue-sets/" + url.PathEscape(t.name+"/") + "/" + rest}
	resp, err := req.send(ctx, s.cluster, oneOf(w.rng, s.cluster.GatewayNodes()...))

	isMisunderstood := slices.Contains([]int{http.StatusBadRequest, http.StatusNotFound, http.StatusInternalServerError}, resp.status)
	switch {
	case err == nil && resp.status == http.StatusNoContent:
	case err == nil && resp.status == http.StatusOK:
		s.report(json.Unmarshal([]byte(resp.body), into))
		return true
	case isMisunderstood:
		t.violation("%s: got %v", req.line, resp)
	case method == http.MethodPost: // it may have left jobs hidden
		t.failed.Store(true)
	}
	return false
}
