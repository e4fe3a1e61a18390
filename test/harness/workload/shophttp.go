package workload

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client/concurrency"
)

// This file sends the requests of the shop through the HTTP API.

// shopResponse has the fields of all responses that the shop reads.
type shopResponse struct {
	shopJobResult
	ID, Text  string // of a pop
	Succeeded bool
	Results   []struct {
		Increment    struct{ Number int64 }
		Push, Cancel *shopJobResult
		Error        string
	}
	Error struct{ Reason, Key string }
}

type shopJobResult struct {
	Pushed int
	Found  concurrency.JobState
}

// exchange sends a request, and fails the shop if the response is not one that a race can explain.
func (v shopVisit) exchange(ctx context.Context, line string) (resp shopResponse, outcome shopOutcome) {
	status, body, ok := v.Send(ctx, line)
	if !ok {
		return resp, shopUnknown
	}

	switch err := json.Unmarshal([]byte(body), &resp); {
	case status == http.StatusNoContent, status == http.StatusOK && err == nil:
		return resp, shopExecuted
	case resp.Error.Reason == "out_of_bounds":
		return resp, shopSoldOut
	case slices.Contains([]string{"not_taken", "over_quota", "attempt_void"}, resp.Error.Reason):
		return resp, shopRejected
	}
	v.shop.failure.set(fmt.Errorf("%s: %s: got the unexpected response %d %s", v.round.queue, line, status, body))
	return resp, shopUnknown
}

func (v shopVisit) popOverHTTP(ctx context.Context) (pop shopPop, ok bool) {
	resp, _ := v.exchange(ctx, fmt.Sprintf("POST queues/%s/pop?visibility=%v&max_attempts=2", v.round.queue, v.shop.Visibility))
	return shopPop{id: resp.ID, payload: resp.Text}, resp.ID != ""
}

func (v shopVisit) executeOverHTTP(ctx context.Context, o *shopOp) {
	line := v.queueRequest(o)
	if o.isTxn {
		line = v.txnRequest(o)
	}
	resp, outcome := v.exchange(ctx, line)
	o.via = "HTTP"
	o.outcome = outcome
	o.soldOut = resp.Error.Key
	o.ranElse = o.isTxn && !resp.Succeeded

	job := &resp.shopJobResult
	for i, result := range resp.Results {
		switch {
		case result.Error != "": // the history has been compacted
			o.outcome = shopUnknown
		case result.Push != nil:
			job = result.Push
		case result.Cancel != nil:
			job = result.Cancel
		case i > 0 && i <= len(o.increments):
			o.sums = append(o.sums, result.Increment.Number)
		}
	}
	o.found = job.Found
	o.pushed = job.Pushed == 1
}

// timing returns the parameter or field that says when a job is due.
func (o *shopOp) timing() (name, value string) {
	if !o.due.IsZero() {
		return "at", o.due.UTC().Format(time.RFC3339Nano)
	}
	return "delay", o.delay.String()
}

func (v shopVisit) queueRequest(o *shopOp) string {
	path := "queues/" + v.round.queue
	switch o.action {
	case pushJob, replaceJob:
		param, value := o.timing()
		return fmt.Sprintf("POST %s?job=%s&replace=%v&%s=%s %s", path, o.name, o.action == replaceJob, param, value, o.payload())
	case cancelJob:
		return "POST " + path + "/cancel?job=" + o.name
	default:
		return "DELETE " + path + "/" + o.ack
	}
}

func (v shopVisit) txnRequest(o *shopOp) string {
	queue := v.round.queue
	mark := func(branch string) string {
		return fmt.Sprintf(`{"put":{"key":%q,"text":%q}}`, v.round.markerKey(o.id), branch)
	}
	condition := ""
	if o.ifState != "" {
		condition = fmt.Sprintf(`{"job":{"queue":%q,"name":%q,"state":%q}}`, queue, o.name, o.ifState)
	}

	then := []string{mark(thenBranch)}
	for _, increment := range o.increments {
		then = append(then, fmt.Sprintf(`{"increment":{"key":%q,"add":%d,"min":0}}`, increment.key, increment.add))
	}
	if o.hasReceipt {
		then = append(then, fmt.Sprintf(`{"put":{"key":%q,"text":""}}`, v.round.receiptKey(o.id)))
	}
	if o.ack != "" {
		then = append(then, fmt.Sprintf(`{"ack":{"queue":%q,"id":%q}}`, queue, o.ack))
	}
	switch o.action {
	case pushJob, replaceJob:
		field, value := o.timing()
		const push = `{"push":{"queue":%q,"name":%q,"text":%q,"replace":%v,%q:%q}}`
		then = append(then, fmt.Sprintf(push, queue, o.name, o.payload(), o.action == replaceJob, field, value))
	case cancelJob:
		then = append(then, fmt.Sprintf(`{"cancel":{"queue":%q,"name":%q}}`, queue, o.name))
	default:
	}
	return fmt.Sprintf(`POST txn {"if":[%s],"then":[%s],"else":[%s]}`, condition, strings.Join(then, ","), mark(elseBranch))
}
