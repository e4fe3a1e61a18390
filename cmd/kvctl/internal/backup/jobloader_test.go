package backup

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/keyfile"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// tenantLab runs kvctl against a node with several shards, in virtual time.
type tenantLab struct {
	t       *testing.T
	cluster *sim.Cluster
	client  *client.Client
	file    string
}

func withTenantLab(t *testing.T, test func(*tenantLab)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		// The simulator's nodes are this far ahead of the bubble. Due times need clocks that agree.
		const ahead = 26 * 365 * 24 * time.Hour
		time.Sleep(ahead)
		cluster := sim.Start(t, sim.Config{Nodes: 1, Shards: 3, Latency: time.Millisecond, ClockAhead: map[string]time.Duration{"n1": -ahead}})
		defer cluster.Close()
		cluster.WaitReady(time.Minute, cluster.Names()...)
		test(&tenantLab{t: t, cluster: cluster, client: cluster.Connect("app", client.Config{}), file: filepath.Join(t.TempDir(), "tenant")})
	})
}

// kvctl runs a command, in which FILE stands for the lab's file, and checks its exit status and a part of its output.
func (l *tenantLab) kvctl(command string, wantStatus int, wantText string) {
	l.t.Helper()
	p := program
	p.Dial = l.cluster.ClientHost("kvctl").Dial
	args := append(strings.Fields(strings.ReplaceAll(command, "FILE", l.file)), "--endpoints", "n1:"+sim.ClientPort)
	var out strings.Builder
	if status := p.Run(l.t.Context(), args, strings.NewReader(""), &out, &out, nil /* env */); status != wantStatus || !strings.Contains(out.String(), wantText) {
		l.t.Fatalf("kvctl %s: got status %d and %q, want %d and %q", command, status, &out, wantStatus, wantText)
	}
}

func (l *tenantLab) check(errs ...error) {
	l.t.Helper()
	if err := errors.Join(errs...); err != nil {
		l.t.Fatal(err)
	}
}

func (l *tenantLab) queue(name string, opts ...concurrency.QueueOption) *concurrency.Queue {
	return concurrency.NewQueue(l.client, name, opts...)
}

func (l *tenantLab) push(queue, name, value string, opts ...concurrency.PushOption) {
	l.t.Helper()
	if name == "" {
		l.check(l.queue(queue).PushWith(l.t.Context(), []byte(value), opts...))
		return
	}
	must[bool](l.t)(l.queue(queue).PushJob(l.t.Context(), name, []byte(value), opts...))
}

func (l *tenantLab) pop(q *concurrency.Queue) concurrency.Message {
	l.t.Helper()
	return must[concurrency.Message](l.t)(q.TryPop(l.t.Context()))
}

// drain acknowledges the available jobs of a queue, and returns their values in order.
func (l *tenantLab) drain(name string) (values []string) {
	l.t.Helper()
	for {
		job, err := l.queue(name).TryPop(l.t.Context())
		if errors.Is(err, concurrency.ErrQueueEmpty) {
			return values
		}
		l.check(err)
		l.check(l.queue(name).Ack(l.t.Context(), job.ID))
		values = append(values, string(job.Value))
	}
}

func (l *tenantLab) wantDrained(name string, want ...string) {
	l.t.Helper()
	if got := l.drain(name); !slices.Equal(got, want) {
		l.t.Fatalf("the queue %s has delivered %q, want %q", name, got, want)
	}
}

// keys returns all keys of the cluster with their values, and whether they expire.
func (l *tenantLab) keys() map[string]string {
	l.t.Helper()
	keys := make(map[string]string)
	for kv, err := range l.client.Range(l.t.Context(), client.IncludeReserved()) {
		l.check(err)
		keys[kv.Key] = fmt.Sprintf("%q %t", kv.Value, kv.Lease != 0)
	}
	return keys
}

func (l *tenantLab) wantKeys(what string, want map[string]string) {
	l.t.Helper()
	if got := l.keys(); !maps.Equal(got, want) {
		l.t.Fatalf("%s: got the keys\n%q, want\n%q", what, got, want)
	}
}

// remove does what 'kvctl del --queues' does.
func (l *tenantLab) remove(prefix string) {
	l.t.Helper()
	must[client.DeleteResult](l.t)(l.client.DeletePrefix(l.t.Context(), prefix))
	must[cli.QueueCounts](l.t)(cli.QueueSet(prefix).Delete(l.t.Context(), l.client))
}

// fill gives a tenant a key, and 8 jobs of every kind in 4 queues.
func (l *tenantLab) fill(prefix string) {
	l.t.Helper()
	ctx, mail := l.t.Context(), l.queue(prefix+"mail", concurrency.Visibility(time.Minute), concurrency.MaxAttempts(2))
	must[client.PutResult](l.t)(l.client.Put(ctx, prefix+"users/1", []byte("ann")))

	l.push(mail.Name(), "bounce", "dead")
	l.check(mail.Nack(ctx, l.pop(mail).ID))
	l.check(mail.Fail(ctx, l.pop(mail).ID, 0 /* delay */, "no such user"))
	l.push(mail.Name(), "", "backoff")
	l.check(mail.Fail(ctx, l.pop(mail).ID, 3*time.Minute, "busy"))
	l.push(mail.Name(), "page", "taken")
	l.pop(mail)
	must[concurrency.JobState](l.t)(mail.PutJob(ctx, "page", []byte("next")))
	l.push(mail.Name(), "reminder", "scheduled", concurrency.PushAt(time.Now().Add(4*time.Minute)))
	l.push(mail.Name(), "", "urgent \xff", concurrency.Priority(9))

	// This queue has keys only in its companion.
	reports := l.queue(prefix+"reports", concurrency.MaxAttempts(1))
	l.push(reports.Name(), "", "consumed")
	l.check(reports.Fail(ctx, l.pop(reports).ID, 0 /* delay */, "crashed"))
	l.pop(l.queue(reports.Name(), concurrency.DeadLetters(), concurrency.Visibility(time.Minute)))

	l.push(prefix+"paused/{eu}", "", "held")
	l.check(l.queue(prefix+"paused/{eu}").Pause(ctx), l.queue(prefix+"empty").Pause(ctx))
}

// TestTenantRoundTrip: a tenant can be deleted, and comes back from an export, a backup or the history with every key of its queues.
// Other tenants are untouched.
func TestTenantRoundTrip(t *testing.T) {
	for _, prefix := range []string{"{acme}/", "acme/"} {
		withTenantLab(t, func(l *tenantLab) {
			l.push("acme", "", "another queue")
			l.fill("{acme2}/")
			others := l.keys()
			l.fill(prefix)
			all, revision := l.keys(), client.RevisionAt(time.Now().Add(time.Second))
			time.Sleep(2 * time.Second)

			l.kvctl("export FILE.gz.jsonl --prefix "+prefix, cli.ExitOK, "left out 4 queues")
			l.kvctl("export FILE.jsonl --queues --prefix "+prefix, cli.ExitOK, "8 jobs in 4 queues")
			l.kvctl("export FILE.csv --queues --prefix "+prefix, cli.ExitOK, "8 jobs in 4 queues")
			l.kvctl("backup create FILE", cli.ExitOK, "")
			fromHistory := fmt.Sprint("backup restore --from-history ", revision, " --prefix ", prefix)

			for _, command := range []string{"import FILE.jsonl", "import FILE.csv", "backup restore FILE --prefix " + prefix, fromHistory} {
				l.remove(prefix)
				l.kvctl(command+" --queues --dry-run", cli.ExitOK, "would have added 8 jobs in 4 queues")
				l.wantKeys("after the deletion and a dry run", others)
				l.kvctl(command+" --queues", cli.ExitOK, "added 8 jobs in 4 queues")
				l.wantKeys(command, all)
				l.kvctl(command+" --queues", cli.ExitOK, "added 0 jobs in 4 queues; 8 jobs already there")
				l.wantKeys("a second "+command, all)
			}

			l.remove(prefix)
			l.kvctl("import FILE.jsonl", cli.ExitConditionFailed, "--queues")
			l.kvctl(fromHistory, cli.ExitOK, "left out 4 queues")
			l.kvctl("backup restore FILE --prefix "+prefix+" -o json", cli.ExitOK, `"queues_left_out":4`)
		})
	}
}

// TestImportedJobsRun: timers keep running in a file. A job that was in flight is delivered again, unless its next job replaces it.
func TestImportedJobsRun(t *testing.T) {
	withTenantLab(t, func(l *tenantLab) {
		const mail = "{acme}/mail"
		l.push(mail, "", "in flight")
		l.pop(l.queue(mail))
		l.push(mail, "", "soon", concurrency.PushDelay(time.Minute))
		l.fill("{acme}/")
		l.kvctl("export FILE.jsonl --queues --prefix {acme}/", cli.ExitOK, "10 jobs")
		l.remove("{acme}/")
		time.Sleep(2 * time.Minute)
		l.kvctl("import FILE.jsonl --queues", cli.ExitOK, "added 10 jobs")

		if job := l.pop(l.queue(mail)); string(job.Value) != "in flight" || job.Attempts != 2 {
			t.Errorf("got %q in attempt %d, want the job that was in flight in its second", job.Value, job.Attempts)
		} else {
			l.check(l.queue(mail).Ack(l.t.Context(), job.ID))
		}
		if got, want := slices.Sorted(slices.Values(l.drain(mail))), []string{"next", "soon", "urgent \xff"}; !slices.Equal(got, want) {
			t.Errorf("got the jobs %q, want %q", got, want)
		}
		l.wantDrained("{acme}/paused/{eu}")
		time.Sleep(55 * time.Second)
		l.wantDrained(mail)
		time.Sleep(10 * time.Second)
		l.wantDrained(mail, "backoff")
		time.Sleep(time.Minute)
		l.wantDrained(mail, "scheduled")
	})
}

// TestImportDoublesNoJob: a job that has moved is not added again, and one that may have finished only on request.
func TestImportDoublesNoJob(t *testing.T) {
	withTenantLab(t, func(l *tenantLab) {
		const name = "{acme}/mail"
		ctx, mail := l.t.Context(), l.queue(name)
		must[client.PutResult](t)(l.client.Put(ctx, "{acme}/users/1", nil))
		l.push(name, "", "first")
		l.push(name, "welcome", "old")
		l.kvctl("export FILE.jsonl --queues --prefix {acme}/", cli.ExitOK, "")
		l.kvctl("export FILE.jobs.jsonl --queues --prefix {acme}/m", cli.ExitOK, "2 jobs")

		first := l.pop(mail)
		moved := l.keys()
		l.kvctl("import FILE.jsonl --queues --requeue", cli.ExitOK, "added 0 jobs")
		l.wantKeys("an import of a job that has moved", moved)

		// The other job shows that the queue is in use, and then only the key does.
		l.check(mail.Ack(ctx, first.ID))
		l.kvctl("import FILE.jobs.jsonl --queues", cli.ExitConditionFailed, "--requeue")
		l.wantDrained(name, "old")
		l.kvctl("import FILE.jsonl --queues --overwrite", cli.ExitConditionFailed, "lacks 2 jobs")
		l.kvctl("import FILE.jsonl --queues --dry-run", cli.ExitOK, "requires --requeue")
		l.wantDrained(name)

		l.push(name, "welcome", "new")
		l.check(mail.Pause(ctx))
		l.kvctl("import FILE.jsonl --queues --requeue", cli.ExitOK, "added 1 job in 1 queue; skipped 1 job with a name in use")
		l.wantDrained(name)
		l.check(mail.Resume(ctx))
		l.wantDrained(name, "first", "new")
	})
}

// TestInterruptedImportOfJobs: no job runs before all have arrived, so a rerun adds exactly the rest, whatever workers do meanwhile.
func TestInterruptedImportOfJobs(t *testing.T) {
	withTenantLab(t, func(l *tenantLab) {
		const queues, jobsPerQueue = 30, 100 // more than one batch
		name := func(i int) string { return fmt.Sprint("hooks/{", i, "}") }
		must[uint64](t)(l.client.Transact(l.t.Context(), func(tx *client.Tx) error {
			for i := range queues * jobsPerQueue {
				l.check(l.queue(name(i%queues)).PushTx(tx, nil))
			}
			return tx.Put("hooks/config", nil)
		}))
		all := l.keys()
		l.kvctl("export FILE.jsonl --queues --prefix hooks/", cli.ExitOK, "3000 jobs in 30 queues")
		l.remove("hooks/")

		// The import is interrupted once it has read its last job.
		ctx, interrupt := context.WithCancel(l.t.Context())
		defer interrupt()
		app, file := &cli.App{Stderr: new(strings.Builder)}, must[*keyfile.File](t)(keyfile.Open(l.file+".jsonl", nil, keyfile.Options{}))
		jobs := &jobLoader{app: app, client: l.client}
		l.check(checkFile(ctx, app, l.client, file, &importFlags{queues: true}, jobs))
		err := jobs.load(ctx, func(yield func(keyfile.Entry, error) bool) {
			file.Entries()(yield)
			interrupt()
		}, func() error { return nil })
		if !errors.Is(err, context.Canceled) || !strings.Contains(err.Error(), "30 queues paused") {
			t.Fatalf("got %v, want an interruption that names the paused queues", err)
		}

		l.wantDrained(name(0))
		l.kvctl("import FILE.jsonl --queues", cli.ExitOK, fmt.Sprint("added ", queues*jobsPerQueue-maxBatchKeys, " jobs"))
		l.wantKeys("the rerun", all)
	})
}

// TestRestoreRollsBackQueues: with --delete, the queues have exactly the jobs of the restore point. Without it, they keep the newer ones.
func TestRestoreRollsBackQueues(t *testing.T) {
	withTenantLab(t, func(l *tenantLab) {
		const restore = "backup restore FILE --prefix {acme}/ --queues "
		l.push("{acme}/mail", "", "old")
		before := l.keys()
		l.kvctl("backup create FILE", cli.ExitOK, "")
		l.wantDrained("{acme}/mail", "old")
		l.push("{acme}/mail", "", "new")
		l.push("{acme}/other", "", "new")

		l.kvctl(restore+"--missing", cli.ExitConditionFailed, "--requeue")
		l.kvctl(restore+"--missing --requeue", cli.ExitOK, "added 1 job")
		l.kvctl(restore+"--delete", cli.ExitUsage, "--overwrite")
		l.kvctl(restore+"--into {b}/", cli.ExitUsage, "--into")
		l.kvctl(restore+"--delete --overwrite --dry-run", cli.ExitOK, "would have purged 3 jobs and added 1 job")
		l.kvctl(restore+"--delete --overwrite", cli.ExitOK, "; purged 3 jobs and added 1 job")
		l.wantKeys("the rollback", before)

		// With --internal, the prefix selects the same keys.
		l.pop(l.queue("{acme}/mail"))
		l.kvctl("backup restore FILE --missing --internal --queues", cli.ExitOK, "added 0 keys")
		l.kvctl("export FILE.jsonl --queues", cli.ExitOK, "wrote 2 keys")
	})
}

// TestImportRejectsBadJobs: nothing is written from a pipe, or from a file with a job that its queue would ignore.
func TestImportRejectsBadJobs(t *testing.T) {
	withTenantLab(t, func(l *tenantLab) {
		for key, want := range map[string]string{
			`queue/{a}/r/` + strings.Repeat("1", 27) + `","text":"plain`:        "line 2: the value of",
			`queue/{a}/y/` + strings.Repeat("1", 32) + `","text":"\u0001\u0000`: "has no valid record",
		} {
			l.check(os.WriteFile(l.file, []byte(`{"key":"k","text":""}`+"\n"+`{"key":"`+key+`"}`), 0o600))
			l.kvctl("import FILE --queues", cli.ExitFailed, want)
		}
		l.kvctl("import - --queues", cli.ExitUsage, "cannot read a pipe")
		l.kvctl("import FILE --requeue", cli.ExitUsage, "requires --queues")
		l.wantKeys("rejected imports", map[string]string{})
	})
}

// TestRestoreDeletesInBatches: the round trips of a restore's deletes do not grow with the keys, whichever API they belong to.
func TestRestoreDeletesInBatches(t *testing.T) {
	withTenantLab(t, func(l *tenantLab) {
		const keys = 500
		l.kvctl("backup create FILE", cli.ExitOK, "")
		for _, prefix := range []string{"users/", "queue/{jobs}/", "{consul/dc1}k", "{zookeeper/default}n/"} {
			var txn client.Txn
			for i := range keys {
				txn.Then = append(txn.Then, opPutReserved(fmt.Sprint(prefix, i), nil))
			}
			must[client.TxnResult](t)(l.client.Txn(l.t.Context(), txn))

			began := time.Now()
			l.kvctl("backup restore FILE --delete --overwrite --prefix "+prefix, cli.ExitOK, fmt.Sprint("deleted ", keys))
			if took := time.Since(began); took > 100*time.Millisecond {
				t.Errorf("%d deletes under %s took %v, want at most 50 round trips", keys, prefix, took)
			}
		}
		l.wantKeys("the restores", map[string]string{})
	})
}
