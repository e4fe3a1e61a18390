package process

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/harness/cluster"
)

// runbook runs the commands of a section of the manual against a cluster.
type runbook struct {
	t      *testing.T
	client *client.Client
	blocks []string // the code blocks that are marked as sh
	dir    string
	env    []string
	socket string // the admin socket
}

func startRunbook(t *testing.T, page, heading string, wantBlocks int) *runbook {
	t.Helper()
	if _, err := exec.LookPath("jq"); err != nil {
		t.Skip("the runbook needs jq")
	}
	text, err := os.ReadFile("../../../" + page)
	if err != nil {
		t.Fatal(err)
	}
	_, section, _ := strings.Cut(string(text), "\n## "+heading+"\n")
	section, _, _ = strings.Cut(section, "\n## ")

	c := cluster.Start(t, cluster.Options{Nodes: 1, Shards: 3})
	r := &runbook{t: t, client: c.Connect(client.Config{Timeout: cluster.WaitTimeout}), dir: t.TempDir(), env: []string{
		"PATH=" + filepath.Dir(cluster.Build(t)) + string(os.PathListSeparator) + os.Getenv("PATH"),
		"KVCTL_ENDPOINTS=" + strings.Join(c.Endpoints(), ","),
	}}
	r.socket = adminSocket(c)
	for _, block := range regexp.MustCompile("(?s)```sh\n(.*?)```").FindAllStringSubmatch(section, -1) {
		r.blocks = append(r.blocks, block[1])
	}
	if len(r.blocks) != wantBlocks {
		t.Fatalf("%s, %s: got %d code blocks, want %d", page, heading, len(r.blocks), wantBlocks)
	}
	return r
}

// run runs code blocks, which must succeed, and returns their output.
func (r *runbook) run(blocks ...string) string {
	r.t.Helper()
	ctx, cancel := context.WithTimeout(r.t.Context(), kvctlTimeout)
	defer cancel()
	script := strings.Join(blocks, "\n")
	cmd := exec.CommandContext(ctx, "sh", "-e", "-c", script)
	cmd.Dir = r.dir
	cmd.Env = append(cmd.Environ(), r.env...)
	out, err := cmd.CombinedOutput()
	if err != nil {
		r.t.Fatalf("%s: %v\n%s", script, err, out)
	}
	return string(out)
}

func (r *runbook) check(err error) {
	r.t.Helper()
	if err != nil {
		r.t.Fatal(err)
	}
}

// TestBadDeployRunbook: the runbook reverts the transactions of a bad release, and keeps every good write, even a concurrent one.
func TestBadDeployRunbook(t *testing.T) {
	t.Parallel()
	r := startRunbook(t, "docs/operations/backup.md", "Undo the writes of a bad deploy", 5)
	const garbage, deleted = "[object Object]", "(deleted)"
	want := map[string]string{}
	commit := func(isGood bool, values map[string]string) uint64 {
		t.Helper()
		var txn client.Txn
		for name, value := range values {
			key := "catalog/" + name
			op := client.OpPut(key, []byte(value))
			if value == deleted {
				op = client.OpDelete(key)
			}
			txn.Then = append(txn.Then, op)
			if isGood {
				want[key] = value
			}
		}
		res, err := r.client.Txn(t.Context(), txn)
		r.check(err)
		return res.Revision
	}

	stock, damage := map[string]string{"binary": "\xff\x00", "empty": ""}, map[string]string{"binary": garbage, "empty": garbage}
	for i := range 250 {
		stock[fmt.Sprint(i)] = fmt.Sprint("price ", i)
		damage[fmt.Sprint(10+i)] = garbage
	}
	r.env = append(r.env, fmt.Sprint("BEFORE=", commit(true, stock)))
	commit(true, map[string]string{"0": "changed before the damage", "1": deleted})
	commit(false, damage)
	commit(false, map[string]string{"0": garbage, "1": "NaN", "2": deleted, "3": garbage, "10": garbage, "undefined": "NaN"})
	commit(true, map[string]string{"3": "corrected", "4": "changed", "11": deleted, "new": "new"})

	r.run(r.blocks[:4]...)
	commit(true, map[string]string{"12": "corrected during the repair"})
	if out := r.run("set +e", r.blocks[4], "true"); !strings.Contains(out, "kvctl: ") {
		t.Errorf("got the output %q, want an error for the key that has changed", out)
	}
	r.run(r.blocks[1:]...)
	r.run(r.blocks[1:4]...)
	if left := r.run("cat repair.jsonl"); left != "" {
		t.Errorf("got the further repairs %s, want none", left)
	}

	got := map[string]string{}
	for kv, err := range r.client.Range(t.Context()) {
		r.check(err)
		got[kv.Key] = string(kv.Value)
	}
	maps.DeleteFunc(want, func(_, value string) bool { return value == deleted })
	if !maps.Equal(got, want) {
		t.Errorf("got the keys %q, want %q", got, want)
	}
}

// TestPoisonJobsRunbook: the runbook removes the bad jobs in every state, over several pages, and all good ones are delivered afterwards.
func TestPoisonJobsRunbook(t *testing.T) {
	t.Parallel()
	r := startRunbook(t, "docs/operations/troubleshooting.md", "Poison jobs", 4)
	ctx := t.Context()
	session, err := concurrency.NewSession(r.client)
	r.check(err)
	defer session.Close(ctx)
	mail := session.Queue("mail")

	var want []string
	for batch := range 25 {
		_, err := r.client.Transact(ctx, func(tx *client.Tx) error {
			err := mail.PushTx(tx, fmt.Appendf(nil, `{"to":"user%02d"}`, batch))
			for range 100 {
				err = errors.Join(err, mail.PushTx(tx, []byte(`{"to":null}`)))
			}
			return err
		})
		r.check(err)
		want = append(want, fmt.Sprintf(`{"to":"user%02d"}`, batch))
	}

	// Some jobs of both kinds are dead, some bad ones await a retry, and one has crashed its worker.
	failing, err := mail.PopMany(ctx, 11)
	r.check(err)
	failing = failing[:10]
	for i, job := range failing {
		outcome := concurrency.Outcome{ID: job.ID, Action: concurrency.ActionFail, Reason: "no recipient", MaxAttempts: 1}
		if i >= 5 {
			outcome.MaxAttempts, outcome.Delay = 5, time.Hour
		}
		_, err := mail.Settle(ctx, outcome)
		r.check(err)
	}

	if out := r.run(r.blocks[0]); strings.Count(out, "no recipient") != len(failing) {
		t.Errorf("got the lists\n%s\nwant the errors of %d jobs", out, len(failing))
	}
	if job, err := mail.TryPop(ctx); !errors.Is(err, concurrency.ErrQueueEmpty) {
		t.Errorf("got %q and error %v from the paused queue, want no job", job.Value, err)
	}
	r.run(r.blocks[1:]...)

	jobs, err := mail.PopMany(ctx, 1000)
	r.check(err)
	var got []string
	for _, job := range jobs {
		got = append(got, string(job.Value))
	}
	slices.Sort(got)
	if !slices.Equal(got, want) {
		t.Errorf("got the jobs %q, want %q", got, want)
	}
	if depth, err := mail.Stats(ctx); err != nil || depth.Depth != (concurrency.Depth{Taken: uint64(len(want))}) {
		t.Errorf("got the messages %+v and error %v, want only the good ones", depth, err)
	}
}

// TestRemoveTenantRunbook: the runbook leaves nothing of a tenant whose jobs keep pushing others, spares its neighbor, and can be undone.
func TestRemoveTenantRunbook(t *testing.T) {
	t.Parallel()
	r := startRunbook(t, "docs/operations/queues.md", "Remove a tenant", 6)
	token := r.run("kvctl --endpoints " + r.socket + " user add root --role admin --token 2>/dev/null")
	r.env = append(r.env, "KVCTL_TOKEN="+strings.TrimSpace(token))
	for _, tenant := range []string{"acme", "acme2"} {
		r.run(strings.ReplaceAll(`
			kvctl put '{T}/open' yes
			kvctl put '{T}/users/1' ann
			kvctl queue push '{T}/hooks' event
			kvctl queue push '{T}/mail' reminder --name ann --delay 1h
			kvctl queue pause '{T}/mail'
			kvctl quota set '{T}/' --keys 1000
			kvctl quota set 'queue/{T}' --keys 1000
			kvctl role grant T read,write '{T}/' read,write 'queue/{T}'
			kvctl user add T --role T`, "T", tenant))
	}

	ctx, stop := context.WithCancel(t.Context())
	hooks, stopped := concurrency.NewQueue(r.client, "{acme}/hooks"), make(chan error)
	go func() {
		stopped <- hooks.Work(ctx, func(ctx context.Context, job concurrency.Message) error {
			_, err := r.client.Transact(ctx, func(tx *client.Tx) error {
				if _, err := tx.Get("{acme}/open"); err != nil {
					return err
				}
				return errors.Join(tx.Increment("{acme}/sent", 1), hooks.AckTx(tx, job.ID), hooks.PushTx(tx, nil))
			})
			return err
		})
	}()
	defer func() {
		stop()
		<-stopped
	}()

	r.run(r.blocks[:3]...)
	if out := r.run(r.blocks[3]); !strings.HasPrefix(out, "0\n") || strings.Contains(out, "{acme}") {
		t.Errorf("the check has printed %q, want no keys and no queues", out)
	}
	r.run(r.blocks[4])

	left := r.run("kvctl range --internal --keys-only", "kvctl quota list", "kvctl role list", "kvctl user list")
	if strings.Contains(strings.ReplaceAll(left, "acme2", ""), "acme") {
		t.Errorf("the tenant has left traces:\n%s", left)
	}
	if out := r.run("kvctl queue list"); strings.Count(out, "{acme2}/") != 2 {
		t.Errorf("got the queues\n%s\nwant both of the neighbor", out)
	}

	if out := r.run(r.blocks[5], "kvctl get '{acme}/users/1'"); !strings.Contains(out, "added 2 jobs in 2 queues") || !strings.HasSuffix(out, "ann") {
		t.Errorf("the undo has printed %q, want both jobs and the user", out)
	}
}
