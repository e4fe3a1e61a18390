package cluster

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestTraceOfAttempts: a trace has the parts of all attempts, one after another. A node of an older release returns no
// parts, so all the time since the call was sent counts as the node's.
func TestTraceOfAttempts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var trace Trace
		tr := &traceRecorder{Trace: Trace{Op: "put", Began: time.Now()}, report: func(t Trace) { trace = t }}
		attempt := func(h *kvdpb.ResponseHeader) {
			time.Sleep(time.Millisecond)
			left := time.Now()
			time.Sleep(9 * time.Millisecond)
			tr.addAttempt(left, h)
		}

		attempt(nil)
		attempt(new(kvdpb.ResponseHeader))
		attempt(&kvdpb.ResponseHeader{Shard: 3, Took: &kvdpb.Took{Node: 8000, Log: 1000, Followers: 5000, Entry: 7, Follower: "n2", FollowerAt: "disk"}})
		time.Sleep(time.Millisecond)
		tr.addAbandoned(false)
		tr.finish(errors.New("gone"))

		var parts []string
		var sum time.Duration
		for _, p := range trace.Parts {
			if p.After != sum {
				t.Errorf("%s begins at %v, where %v are over", p.Name, p.After, sum)
			}
			sum += p.Took
			parts = append(parts, strings.TrimSpace(fmt.Sprint(p.Name, " ", p.Took.Milliseconds(), " ", p.Follower, " ", p.FollowerAt)))
		}
		const want = "client 1, unanswered 9, client 1, node 9, client 1, network 1, log 1, followers 5 n2 disk, node 2, client 1"
		if got := strings.Join(parts, ", "); got != want || sum != trace.Took || trace.Shard != 3 || trace.Entry != 7 || trace.Err == nil {
			t.Errorf("%s\nwant %s, of %+v", got, want, trace)
		}
	})
}

// TestTraceOfAdmission: the round trip corrects the node's estimate of a wait, and leaves its other phases as they are. A node of
// an older release reports no admission.
func TestTraceOfAdmission(t *testing.T) {
	for want, took := range map[string]*kvdpb.Took{
		"network 2, admission 5 request_memory, log 2, node 1": {Node: 8000, Admission: 5000, Log: 2000, Limit: "request_memory"},
		"admission 7 too_high, log 2, node 1":                  {Node: 53000, Admission: 50000, Log: 2000, Limit: "too_high"},
		"admission 7 too_low, log 2, node 1":                   {Node: 4000, Admission: 1000, AdmissionMargin: 50000, Log: 2000, Limit: "too_low"},
		"network 4, admission 3 small_margin, log 2, node 1":   {Node: 4000, Admission: 1000, AdmissionMargin: 2000, Log: 2000, Limit: "small_margin"},
		"network 7, log 2, node 1":                             {Node: 3000, Log: 2000},
	} {
		synctest.Test(t, func(t *testing.T) {
			tr := &traceRecorder{Trace: Trace{Began: time.Now()}}
			time.Sleep(10 * time.Millisecond)
			tr.addAttempt(tr.Began, &kvdpb.ResponseHeader{Took: took})

			var parts []string
			for _, p := range tr.Parts {
				parts = append(parts, strings.TrimSpace(fmt.Sprint(p.Name, " ", p.Took.Milliseconds(), " ", p.Limit)))
			}
			if got := strings.Join(parts, ", "); got != want {
				t.Errorf("got %q, want %q", got, want)
			}
		})
	}
}

// TestTraceOfManyPages: the parts of a long range are bounded, and keep the total of each phase.
func TestTraceOfManyPages(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const pages = 10 * maxTraceParts
		tr := &traceRecorder{Trace: Trace{Began: time.Now()}}
		for range pages {
			sent := time.Now()
			time.Sleep(3 * time.Millisecond)
			tr.addAttempt(sent, &kvdpb.ResponseHeader{Took: &kvdpb.Took{Node: 1000}})
		}

		var end time.Duration
		totals := make(map[string]time.Duration)
		for _, p := range tr.Parts {
			if p.After != end {
				t.Fatalf("%s begins at %v, want %v", p.Name, p.After, end)
			}
			end += p.Took
			totals[p.Name] += p.Took
		}
		if len(tr.Parts) > maxTraceParts+1 {
			t.Errorf("got %d parts, want about %d at most", len(tr.Parts), maxTraceParts)
		}
		if totals["network"] != 2*pages*time.Millisecond || totals["node"] != pages*time.Millisecond {
			t.Errorf("got %v, want 2 ms in the network and 1 ms on the node for each of %d pages", totals, pages)
		}
	})
}
