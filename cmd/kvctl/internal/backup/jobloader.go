package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"maps"
	"slices"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/keyfile"
	"github.com/kvd-io/kvd/proto/queue"
)

// With --queues, an import or a prefix restore adds whole jobs. Plain writes of their keys would double a job that has moved to
// another key since, and let a worker take one before its name or its queue's pause has arrived. The steps are:
//
//  1. scan reads the saved queues, without their payloads.
//  2. plan finds the jobs that the cluster lacks. A job that has finished leaves no trace, and so looks like one that was lost. If
//     the cluster has any of the saved keys, or any job in these queues, the user therefore has to pass --requeue.
//  3. hold pauses the queues that get jobs. None of these can finish before the last one is written, so an interrupted run can be
//     repeated. The value of the pause tells that run to continue.
//  4. The caller writes the other keys, which the jobs may need.
//  5. write adds each job in one transaction with its records, and then ends the holds.

// The values of a pause that is a hold, by what becomes of it.
const (
	holdThenResume = "loading jobs, then resume"
	holdThenPause  = "loading jobs, then pause"
)

var (
	errJobsMayHaveRun = errors.New("jobs might run twice")
	errPauseChanged   = errors.New("a queue was paused or resumed meanwhile")
)

const requeueUsage = "with --queues, also add missing jobs that may have finished, which then run again"

// checkQueueFlags checks the flags that an import and a restore share.
func checkQueueFlags(queues, requeue bool, into string) error {
	switch {
	case requeue && !queues:
		return cli.Usagef("--requeue requires --queues")
	case queues && into != "":
		return cli.Usagef("--queues cannot be used with --into: jobs keep the names of their queues")
	}
	return nil
}

// jobResult counts the jobs that an import or a restore has handled, or would handle with --dry-run.
type jobResult struct {
	Queues    int `json:"queues"`
	Added     int `json:"added"`
	Same      int `json:"same"`        // already in their queue, in any state
	NameInUse int `json:"name_in_use"` // skipped, because another job has their name
	Deleted   int `json:"deleted"`     // by a restore with --delete
	// NeedsRequeue is set only with --dry-run.
	NeedsRequeue bool `json:"needs_requeue,omitzero"`
}

// describe adds the jobs to the summary of a command. r is nil without --queues.
func (r *jobResult) describe(dryRun bool, headers []string, cells []any, text string) ([]string, []any, string) {
	if r == nil {
		return headers, cells, text
	}
	text += "; "
	if dryRun {
		text += "would have "
	}
	if r.Deleted > 0 {
		text += "purged " + cli.CountText(r.Deleted, "job") + " and "
	}
	text += "added " + cli.QueueCounts{Queues: r.Queues, Jobs: r.Added}.Text()
	if r.NeedsRequeue {
		text += ", which requires --requeue"
	}
	if r.Same > 0 {
		text += "; " + cli.CountText(r.Same, "job") + " already there"
	}
	if r.NameInUse > 0 {
		text += "; skipped " + cli.CountText(r.NameInUse, "job") + " with a name in use"
	}
	return append(headers, "JOBS"), append(cells, r.Added), text
}

// jobLoader adds saved jobs to their queues. Its memory grows with their keys and records.
type jobLoader struct {
	app    *cli.App
	client *client.Client

	requeue    bool
	dryRun     bool
	ignoreLive bool // a dry run plans as if the queues had been purged

	queues map[queue.Prefix]*savedQueue
	holds  map[queue.Prefix]string // the values of the pauses that hold has written
	result jobResult
}

// scan notes a key of a queue.
func (l *jobLoader) scan(owner queue.Prefix, e keyfile.Entry) error {
	if l.queues == nil {
		l.queues = make(map[queue.Prefix]*savedQueue)
	}
	if l.queues[owner] == nil {
		l.queues[owner] = &savedQueue{prefix: owner, records: make(map[string]savedRecord)}
	}
	return l.queues[owner].add(e)
}

// plan compares the saved queues with the cluster's. hasKeys says whether the cluster has some of the keys that were saved with them.
func (l *jobLoader) plan(ctx context.Context, hasKeys bool) error {
	reads, readCtx := errgroup.WithContext(ctx)
	reads.SetLimit(cli.MaxParallelQueues)
	for _, q := range l.queues {
		live := l.client.Range(readCtx, client.Prefix(string(q.prefix)))
		if l.ignoreLive {
			live = func(func(client.KeyValue, error) bool) {}
		}
		reads.Go(func() error { return q.compare(live) })
	}
	if err := reads.Wait(); err != nil {
		return err
	}

	mayHaveRun, example, isInUse := 0, "", hasKeys
	for _, p := range slices.Sorted(maps.Keys(l.queues)) {
		q := l.queues[p]
		l.result.Queues++
		l.result.Added += len(q.missing)
		l.result.Same += q.present
		l.result.NameInUse += q.nameInUse
		isInUse = isInUse || q.hasJobs
		if absent := len(q.missing) + q.nameInUse; absent > 0 && !isHold(q.pauses[p]) {
			mayHaveRun += absent
			example = cmp.Or(example, p.Name())
		}
	}

	l.result.NeedsRequeue = isInUse && mayHaveRun > 0 && !l.requeue
	if l.result.NeedsRequeue && !l.dryRun {
		return fmt.Errorf("%w: the cluster already has some of these keys or queues, but lacks %s that may have finished, such as in queue %.100q",
			errJobsMayHaveRun, cli.CountText(mayHaveRun, "job"), example)
	}
	return nil
}

func isHold(pause client.KeyValue) bool {
	return string(pause.Value) == holdThenResume || string(pause.Value) == holdThenPause
}

// holdValue returns the hold that a queue or its companion needs, or "".
func (q *savedQueue) holdValue(p queue.Prefix) string {
	pause, isPaused := q.pauses[p]
	_, wasPaused := q.records[p.PauseKey()]
	// If all jobs are there, the saved pause was restored with them, and an operator may have ended it since.
	getsPause := wasPaused && (len(q.missing) > 0 || len(q.jobs) == 0)
	getsJobs := slices.ContainsFunc(q.missing, func(key string) bool {
		owner, part, _, _ := queue.Split(key)
		return p == q.prefix || owner == p || part == queue.Dead // the consumers of a companion take the dead letters
	})

	switch {
	case !getsJobs && !isHold(pause) && (isPaused || !getsPause):
		return ""
	case getsPause || (isPaused && string(pause.Value) != holdThenResume):
		return holdThenPause
	}
	return holdThenResume
}

// hold pauses the queues that get jobs.
func (l *jobLoader) hold(ctx context.Context) error {
	var changed error
	batch := txnBatch{app: l.app, client: l.client, onElse: func(client.Txn) { changed = errPauseChanged }}
	l.holds = make(map[queue.Prefix]string)
	for _, q := range l.queues {
		for _, p := range []queue.Prefix{q.prefix, q.prefix.Companion()} {
			value := q.holdValue(p)
			if value == "" {
				continue
			}
			l.holds[p] = value
			txn := client.Txn{
				If:   []client.Compare{client.IfModRevision(p.PauseKey(), client.Equal, q.pauses[p].ModRevision)},
				Then: []client.Op{opPutReserved(p.PauseKey(), []byte(value))},
			}
			if err := batch.add(ctx, txn, len(p)); err != nil {
				return err
			}
		}
	}
	if err := batch.flush(ctx); err != nil {
		return err
	}
	return changed
}

// write adds the missing jobs and ends the holds. entries yields the keys that were scanned, and perhaps others.
func (l *jobLoader) write(ctx context.Context, entries iter.Seq2[keyfile.Entry, error]) error {
	unwritten := make(map[string]*savedQueue)
	for _, q := range l.queues {
		for _, key := range q.missing {
			unwritten[key] = q
		}
	}

	batch := txnBatch{app: l.app, client: l.client, onElse: l.countOvertaken}
	for e, err := range entries {
		if err := cmp.Or(err, ctx.Err()); err != nil {
			return err
		}
		if q := unwritten[e.Key]; q != nil {
			delete(unwritten, e.Key)
			if err := batch.add(ctx, q.txnOf(e), len(e.Key)+len(e.Value)); err != nil {
				return err
			}
		}
	}
	if err := batch.flush(ctx); err != nil {
		return err
	}
	if len(unwritten) > 0 {
		return fmt.Errorf("the source has changed while it was read, and now lacks %s", cli.CountText(len(unwritten), "job"))
	}

	// Once a queue delivers jobs, a rerun could not tell which ones have finished. So an interrupt does not stop this step.
	return l.release(context.WithoutCancel(ctx))
}

// countOvertaken corrects the result for a job whose name or key another client has taken since the plan.
func (l *jobLoader) countOvertaken(txn client.Txn) {
	l.result.Added--
	if hasName := len(txn.If) > 1; hasName {
		l.result.NameInUse++
	} else {
		l.result.Same++
	}
}

func (l *jobLoader) release(ctx context.Context) error {
	batch := txnBatch{app: l.app, client: l.client}
	for p, value := range l.holds {
		end := client.OpDelete(p.PauseKey())
		if value == holdThenPause {
			end = opPutReserved(p.PauseKey(), nil /* value */)
		}
		txn := client.Txn{If: []client.Compare{client.IfValue(p.PauseKey(), client.Equal, []byte(value))}, Then: []client.Op{end}}
		if err := batch.add(ctx, txn, len(p)); err != nil {
			return err
		}
	}
	return batch.flush(ctx)
}

// load runs writeKeys between the holds and the jobs. l is nil without --queues.
func (l *jobLoader) load(ctx context.Context, entries iter.Seq2[keyfile.Entry, error], writeKeys func() error) error {
	if l == nil || l.dryRun {
		return writeKeys()
	}
	for _, step := range []func() error{func() error { return l.hold(ctx) }, writeKeys, func() error { return l.write(ctx, entries) }} {
		err := step()
		if err != nil && len(l.holds) > 0 {
			return fmt.Errorf("%w (up to %s paused until a rerun has added all jobs)", err, cli.CountText(len(l.holds), "queue"))
		}
		if err != nil {
			return err
		}
	}
	return nil
}
