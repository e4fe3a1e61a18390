package sim

import (
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

func queueRevision(t *testing.T, q *concurrency.Queue) uint64 {
	t.Helper()
	stats, err := q.Stats(t.Context())
	noError(t, err)
	return stats.Revision
}

// TestBulkEndsOnlyWhatWasSeen: a drop or a retry with the revision of a depth or a list leaves the letters that have died since, also
// if a slot move lies in between, and for each run of a request.
func TestBulkEndsOnlyWhatWasSeen(t *testing.T) {
	withQueueConfig(t, Config{Shards: 2}, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		kill := func(q *concurrency.Queue, from, to int) {
			for i := from; i < to; i++ {
				giveUpOnJob(t, q, fmt.Sprint(i), "declined")
			}
		}
		requests := make(map[string]keyedRequest)
		for _, verb := range []string{"drop", "retry"} {
			for _, view := range []string{"", "/dead", "/dead?contains=declined"} {
				name := fmt.Sprint(verb, len(view))
				kill(s.Queue(name), 0, 3)
				var seen struct{ Revision uint64 }
				getQueueJSON(t, c, "queues/"+name+view, &seen)
				kill(s.Queue(name), 3, 8)
				line := fmt.Sprintf(`POST queues/%s/dead/%s {"all": true, "up_to_revision": %d}`, name, verb, seen.Revision)
				requests[name] = keyedRequest{key: name, line: line}
			}
		}

		removeShardAndWait(t, s.Client(), 1, 2)
		for name, req := range requests {
			for _, node := range c.Names() {
				if got := req.want(t, c, node, http.StatusOK); strings.Join(strings.Fields(got.body), "") != `{"count":3,"name_in_use":[]}` {
					t.Errorf("%s: got %v, want the count of the letters that were seen", req.line, got)
				}
			}
			if depth, err := s.Queue(name).Depth(t.Context()); depth.Dead != 5 || err != nil {
				t.Errorf("%s: got %+v and %v, want 5 dead letters", name, depth, err)
			}
		}

		// The limit also applies to IDs.
		q := s.Queue("ids")
		kill(q, 0, 1)
		seen := queueRevision(t, q)
		kill(q, 1, 2)
		letters, err := q.Dead(t.Context(), 2)
		noError(t, err)
		res, err := q.DropDeadLetters(t.Context(), concurrency.DeadSet{IDs: []string{letters[0].ID, letters[1].ID}, UpToRevision: &seen})
		wantDeadResult(t, res, err, 1)
		wantDetails(t, onlyMessage(t, q, concurrency.StateDead).Message, "1", "declined")
	})
}

// TestCancelOnlyWhatWasSeen: a limited cancel leaves a job that was taken since, and one that has got a next job. A renewal is no change.
func TestCancelOnlyWhatWasSeen(t *testing.T) {
	withQueueCluster(t, 3, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		ctx, q := t.Context(), s.Queue("jobs", concurrency.Visibility(time.Hour))
		pushNamed(t, q, "followed", true)
		followed := popJob(t, q, "followed").PushID()
		enqueueJob(t, q, "renewed")
		renewed := popJob(t, q, "renewed")
		taken, waiting := enqueueJob(t, q, "taken"), enqueueJob(t, q, "waiting")

		seen := queueRevision(t, q)
		noError(t, errorOf(q.PutJob(ctx, "followed", []byte("next"))))
		noError(t, q.Renew(ctx, renewed.ID))
		popJob(t, q, "taken")
		if err := q.Cancel(ctx, taken, concurrency.CancelRunning(), concurrency.CancelUpTo(seen)); !errors.Is(err, concurrency.ErrChanged) {
			t.Errorf("got %v, want ErrChanged for a job that was seen waiting", err)
		}

		line := fmt.Sprintf(`POST queues/jobs/cancel?running=true {"ids": [%q, %q, %q, %q], "up_to_revision": %d}`,
			followed, renewed.PushID(), taken, waiting, seen)
		want := fmt.Sprintf(`{"canceled":2,"in_flight":[],"changed":[%q,%q]}`, min(followed, taken), max(followed, taken))
		for _, node := range c.Names() {
			if got := (keyedRequest{key: "cancel", line: line}).want(t, c, node, http.StatusOK); strings.Join(strings.Fields(got.body), "") != want {
				t.Errorf("%s: got %v, want %s", node, got, want)
			}
		}
		wantQueueDepth(t, q, concurrency.Depth{Taken: 2, Delayed: 1})
	})
}

// TestSeenLimitIsNeverIgnored: a request whose limit is missing or does not apply changes nothing.
func TestSeenLimitIsNeverIgnored(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		ctx, q := t.Context(), s.Queue("jobs")
		giveUpOnJob(t, q, "dead", "declined")
		pushNamed(t, q, "job", true)
		id, seen := onlyMessage(t, q, concurrency.StateDead).ID, queueRevision(t, q)

		var lines []string
		for _, path := range []string{"cancel", "dead/retry", "dead/drop"} {
			for _, limit := range []string{"null", "0", "-1", `""`, "1.5"} {
				lines = append(lines, fmt.Sprintf(`%s {"ids": [%q], "up_to_revision": %s}`, path, id, limit))
			}
			lines = append(lines, fmt.Sprintf(`%s?up_to_revision=%d {"ids": [%q]}`, path, seen, id))
		}
		others := []string{fmt.Sprintf(`cancel?job=job {"up_to_revision": %d}`, seen), fmt.Sprint("purge?up_to_revision=", seen)}
		for _, line := range slices.Concat(lines, others) {
			keyedRequest{line: "POST queues/jobs/" + line}.want(t, c, "n1", http.StatusBadRequest)
		}

		for call, err := range map[string]error{
			"DropDeadLetters": errorOf(q.DropDeadLetters(ctx, concurrency.DeadSet{All: true, UpToRevision: new(uint64)})),
			"CancelJob":       errorOf(q.CancelJob(ctx, "job", concurrency.CancelUpTo(seen))),
		} {
			if !errors.Is(err, client.ErrInvalid) {
				t.Errorf("%s: got %v, want ErrInvalid", call, err)
			}
		}
		for call, err := range map[string]error{
			"DropDeadLetters":  errorOf(q.DropDeadLetters(ctx, concurrency.DeadSet{IDs: []string{id}, UpToRevision: new(uint64)})),
			"RetryDeadLetters": errorOf(q.RetryDeadLetters(ctx, concurrency.DeadSet{All: true, UpToRevision: new(uint64)})),
			"Cancel":           q.Cancel(ctx, id, concurrency.CancelUpTo(0)),
			"CancelMany":       errorOf(q.CancelMany(ctx, []string{id}, concurrency.CancelUpTo(0))),
		} {
			if !errors.Is(err, client.ErrInvalid) || !strings.Contains(err.Error(), "the revision to stop at is 0") {
				t.Errorf("%s: got %v, want ErrInvalid for the revision 0", call, err)
			}
		}
		wantQueueDepth(t, q, concurrency.Depth{Waiting: 1, Dead: 1})
	})
}
