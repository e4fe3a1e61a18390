package workload

import (
	"maps"
	"math"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/queue"
)

// This file checks the queue of a round. The state of each name follows from the messages alone, and the records must agree with it.

// nameVersion is the state of a name from a revision on.
type nameVersion struct {
	revision uint64
	seenAt   time.Time
	state    concurrency.JobState
	job      string // the ID of the request that has pushed it
	key      string // of the message
}

// jobRemoval is the end of a job that neither a transaction nor a reported ack explains.
type jobRemoval struct {
	revision    uint64
	before      nameVersion
	needsCancel bool // neither a purge nor an ack with an unknown outcome can explain it
}

// replayNames checks how each name has changed in this revision. seenAt is when the watch of the queue has reported it.
func (c *shopChecker) replayNames(commits []shopCommit, seenAt time.Time) {
	live := c.liveJobs()
	for _, name := range shopJobNames {
		before := c.names[name][len(c.names[name])-1]
		after, isLive := live[name]
		if !isLive {
			after.state = concurrency.JobNone
		}
		after.revision = c.revision
		after.seenAt = seenAt

		isExplained := false
		for _, commit := range commits {
			if commit.name == name && c.checkJobTxn(commit, before, after) {
				isExplained = true
			}
		}
		switch {
		case after.job == before.job:
		case c.deadJobs[after.job] && before.job == "": // a retry has reclaimed the name
			delete(c.deadJobs, after.job)
		case after.job != "":
			c.checkPush(c.ops[after.job], before)
		case !isExplained && !c.deadJobs[before.job]:
			c.noteRemoval(name, before, seenAt)
		}
		if after.state != before.state || after.key != before.key {
			c.names[name] = append(c.names[name], after)
		}
	}
}

// liveJobs returns the state of each name that has a job, and checks that the queue has exactly their records.
func (c *shopChecker) liveJobs() map[string]nameVersion {
	live := make(map[string]nameVersion)
	records, want := make(map[string]string), make(map[string]string)
	for key, kv := range c.keys {
		_, part, bucket, inQueue := queue.Split(key)
		if !inQueue || part == queue.Timers {
			continue
		}
		if part == queue.Reasons {
			records[key] = queue.DecodeFailure(kv.Value).Reason
			continue
		}
		if queue.IsRecord(part) {
			records[key] = string(kv.Value)
			continue
		}

		m, _ := c.prefix.Parse(queue.Entry{Key: key, Value: kv.Value})
		name, job := parseShopPayload(string(m.Payload))
		reasonKey := c.prefix.LastErrorKey(m.ID)
		if part == queue.Dead {
			c.shop.Reached(pathShopDeadLetter)
			c.deadJobs[job] = true
			reasonKey = c.prefix.Key(queue.Reasons, m.ID)
		}
		if _, ok := c.keys[reasonKey]; ok { // a job that has only timed out has none
			want[reasonKey] = "reason"
		}
		want[c.prefix.NameKey(m.ID)] = name
		if part == queue.Dead {
			continue
		}

		if other, ok := live[name]; ok {
			c.failf("two live jobs have the name %s at revision %d: %v and %v", name, c.revision, c.ops[other.job], c.ops[job])
		}
		state := concurrency.JobPending
		if part == queue.Taken && !queue.IsDelayed(bucket) && c.keys[c.prefix.Key(queue.Timers, bucket)].Lease != 0 {
			state = concurrency.JobTaken
		}
		live[name] = nameVersion{state: state, job: job, key: key}
		want[c.prefix.LocationKey(name)] = string(c.prefix.Location(m.Key))
	}
	if !maps.Equal(records, want) {
		c.failf("the jobs have the wrong records at revision %d: got %q, want %q", c.revision, records, want)
	}
	return live
}

// checkJobTxn compares the branch, the results and the effect of a transaction with the state before it. It reports whether the
// transaction has changed which job has the name.
func (c *shopChecker) checkJobTxn(o shopCommit, before, after nameVersion) bool {
	holds := (o.ifState == "" || o.ifState == before.state) && (o.ack == "" || o.isInFlight)
	if holds == o.tookElse {
		c.failf("%v has taken the wrong branch after %+v", o.shopOp, before)
	}
	if o.tookElse {
		return false
	}

	want := before
	if o.ack != "" && c.prefix.TakenKey(o.ack) == before.key {
		want = nameVersion{state: concurrency.JobNone}
	}
	found := want.state
	pushes := (o.action == pushJob && found == concurrency.JobNone) || (o.action == replaceJob && found != concurrency.JobTaken)
	if pushes {
		want = nameVersion{state: concurrency.JobPending, job: o.id}
	} else if o.action == cancelJob && found == concurrency.JobPending {
		want = nameVersion{state: concurrency.JobNone}
	}

	reportsState := o.action == replaceJob || o.action == cancelJob
	if o.outcome == shopExecuted && (o.pushed != pushes || (reportsState && o.found != found)) {
		c.failf("%v has the wrong result after %+v", o.shopOp, before)
	}

	// A duplicate push reads only the name, so the job's timer may end at the same revision of its own shard.
	isDuplicate := o.action == pushJob && !pushes && o.ifState == ""
	if want.job != after.job || (want.state != after.state && !isDuplicate) {
		c.failf("%v has changed its name from %+v to %+v, want %+v", o.shopOp, before, after, want)
	}
	return want.job != before.job
}

// checkPush checks the request whose job has appeared in this revision.
func (c *shopChecker) checkPush(o *shopOp, before nameVersion) {
	mayPush := before.state == concurrency.JobNone || (o.action == replaceJob && before.state == concurrency.JobPending) || o.ack != ""
	reportsOtherState := !o.isTxn && o.action == replaceJob && o.found != before.state
	switch {
	case c.pushedJobs[o.id]:
		c.failf("%v has pushed twice", o)
	case !mayPush:
		c.failf("%v has pushed after %+v", o, before)
	case o.wroteNothing(), o.outcome == shopExecuted && (!o.pushed || reportsOtherState):
		c.failf("%v has pushed after %+v, contrary to its result", o, before)
	case o.isTxn && c.revisions[o] != c.revision:
		c.failf("%v has pushed outside of its transaction, at revision %d", o, c.revision)
	}
	c.pushedJobs[o.id] = true
	c.revisions[o] = c.revision
}

// noteRemoval attributes the end of a job to a plain ack, or else keeps it for checkCancels.
func (c *shopChecker) noteRemoval(name string, before nameVersion, seenAt time.Time) {
	removal := jobRemoval{revision: c.revision, before: before, needsCancel: seenAt.Before(c.purgedSince)}
	for _, o := range c.ops {
		if o.isTxn || o.ack == "" || c.prefix.TakenKey(o.ack) != before.key {
			continue
		}
		if o.outcome == shopExecuted {
			c.revisions[o] = c.revision
			return
		}
		if o.outcome == shopUnknown {
			removal.needsCancel = false
		}
	}
	c.removals[name] = append(c.removals[name], removal)
}

// checkDeliveries checks the pops, the plain acks, and what the final purge has left.
func (c *shopChecker) checkDeliveries() {
	seen := make(map[string]bool)
	for _, pop := range c.pops {
		_, job := parseShopPayload(pop.payload)
		switch push := c.ops[job]; {
		case seen[pop.id]:
			c.failf("two pops have got the delivery %s", pop.id)
		case !c.everStored[c.prefix.TakenKey(pop.id)]:
			c.failf("the delivery %s was never stored", pop.id)
		case pop.at.Sub(push.start) < push.delay && !c.shop.HadWrongClocks(push.start, pop.at):
			c.failf("the job of %v was delivered after %v, want a delay of %v", push, pop.at.Sub(push.start), push.delay)
		}
		seen[pop.id] = true
	}

	for _, o := range c.ops {
		hadName := slices.ContainsFunc(c.names[o.name], func(v nameVersion) bool { return v.key == c.prefix.TakenKey(o.ack) })
		if hadName && o.outcome == shopExecuted && c.revisions[o] == 0 {
			c.failf("%v has succeeded, but something else has ended its delivery", o)
		}
	}

	for key, kv := range c.keys {
		if _, _, isMessage := queue.StateOf(key); isMessage {
			_, payload, _ := queue.Decode(kv.Value)
			if _, job := parseShopPayload(string(payload)); c.ops[job].outcome != shopUnknown { // otherwise it may have arrived late
				c.failf("the job of %v has survived a purge as %s", c.ops[job], key)
			}
		}
	}
}

// unmarkedRequest is a request without a marker. It has seen the state of a revision between two bounds, which are exclusive for a write.
type unmarkedRequest struct {
	*shopOp
	after, before uint64
}

// checkUnmarkedRequests checks that each request without a marker reports a state that its name had while it ran.
func (c *shopChecker) checkUnmarkedRequests(name string) {
	var cancels []unmarkedRequest
	for _, o := range c.ops {
		if o.name != name || o.isTxn || o.action == noJobAction || o.wroteNothing() {
			continue
		}
		request := c.boundRevisions(o)
		if o.action == cancelJob && (o.outcome == shopUnknown || o.found == concurrency.JobPending) {
			cancels = append(cancels, request)
		}

		possible := make(map[concurrency.JobState]bool)
		versions := c.names[name]
		for i, version := range versions {
			if version.revision < request.before && (i+1 == len(versions) || versions[i+1].revision > request.after) {
				possible[version.state] = true
			}
		}
		isPossible := possible[o.found]
		if o.action == pushJob {
			isPossible = o.pushed || possible[concurrency.JobPending] || possible[concurrency.JobTaken]
		}
		if o.outcome == shopExecuted && !isPossible {
			c.failf("%v has the wrong result, because its name was only %v", o, possible)
		}
	}
	c.checkCancels(cancels, c.removals[name])
}

// boundRevisions orders a request among the changes of its name, and among the requests that have read the name at a known revision.
func (c *shopChecker) boundRevisions(o *shopOp) unmarkedRequest {
	request := unmarkedRequest{shopOp: o, before: math.MaxUint64}
	for other, revision := range c.revisions {
		switch {
		case other.name != o.name || other.action == noJobAction || other.outcome != shopExecuted:
		case other.end.Before(o.start):
			request.after = max(request.after, revision)
		case other.start.After(o.end) && o.outcome == shopExecuted:
			request.before = min(request.before, revision)
		}
	}
	for _, version := range c.names[o.name] {
		if version.seenAt.Before(o.start) {
			request.after = max(request.after, version.revision)
		}
	}
	return request
}

// checkCancels checks that each successful cancel has removed a pending job of its own, and that each removal has a cause.
func (c *shopChecker) checkCancels(cancels []unmarkedRequest, removals []jobRemoval) {
	fits := func(cancel unmarkedRequest, removal jobRemoval) bool {
		return removal.before.state == concurrency.JobPending && cancel.after < removal.revision && removal.revision < cancel.before
	}

	succeeded := slices.DeleteFunc(slices.Clone(cancels), func(o unmarkedRequest) bool { return o.outcome != shopExecuted })
	if len(succeeded) > 0 {
		c.shop.Reached(pathShopCanceled)
	}
	if cancel, found := findUnmatched(succeeded, removals, fits); found {
		c.failf("%v has succeeded without removing a job", cancel.shopOp)
	}

	canceled := slices.DeleteFunc(slices.Clone(removals), func(r jobRemoval) bool { return !r.needsCancel })
	if removal, found := findUnmatched(canceled, cancels, func(r jobRemoval, o unmarkedRequest) bool { return fits(o, r) }); found {
		c.failf("the job of %v has vanished at revision %d", c.ops[removal.before.job], removal.revision)
	}
}

// findUnmatched gives each left item a right one of its own that fits it, by augmenting paths. It returns the first that gets none.
func findUnmatched[L, R any](left []L, right []R, fits func(L, R) bool) (unmatched L, found bool) {
	partners := make(map[int]L) // by the index in right
	var place func(item L, tried []bool) bool
	place = func(item L, tried []bool) bool {
		for i := range right {
			if tried[i] || !fits(item, right[i]) {
				continue
			}
			tried[i] = true
			if partner, isTaken := partners[i]; !isTaken || place(partner, tried) {
				partners[i] = item
				return true
			}
		}
		return false
	}

	for _, item := range left {
		if !place(item, make([]bool, len(right))) {
			return item, true
		}
	}
	return unmatched, false
}
