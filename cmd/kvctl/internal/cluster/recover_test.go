package cluster

import (
	"bufio"
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"

	"golang.org/x/text/encoding/unicode"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// utf16 encodes a text like editors on Windows.
func utf16(t *testing.T, text string) string {
	t.Helper()
	out, err := unicode.UTF16(unicode.LittleEndian, unicode.UseBOM).NewEncoder().String(text)
	if err != nil {
		t.Fatal(err)
	}
	return out
}

// TestReadPlan: a plan can be read in all encodings that editors write, and errors name the mistake.
func TestReadPlan(t *testing.T) {
	const plan = "{\r\n \"cluster_id\": \"c\",\r\n \"shards\": [{\"id\": 1, \"node\": \"n1\"}]\r\n}\r\n"
	for _, c := range []struct{ name, text, wantErr string }{
		{"sound", plan, ""},
		{"with a byte-order mark", "\ufeff" + plan, ""},
		{"UTF-16", utf16(t, plan), ""},
		{"a mistyped name", strings.Replace(plan, "node", "nod", 1), `unknown field "nod"`},
		{"a name twice", strings.Replace(plan, `"id"`, `"node": "n2", "id"`, 1), `line 3: duplicate field "node"`},
		{"a string for a number", strings.Replace(plan, "1,", `"1",`, 1), `line 3: "id" has a string where a non-negative 32-bit integer is expected`},
		{"a number for a time", `{"made": 5}`, "a time must be a string such as"},
		{"a date for a time", `{"made": "today"}`, "a time must be a string such as"},
		{"a list", "[]", "the JSON value has a list where an object is expected"},
		{"truncated", plan[:40], "unexpected EOF"},
		{"empty", "", "the file is empty"},
	} {
		t.Run(c.name, func(t *testing.T) {
			file := filepath.Join(t.TempDir(), "plan.json")
			if err := os.WriteFile(file, []byte(c.text), 0o600); err != nil {
				t.Fatal(err)
			}

			got, err := readPlan(new(cli.App), file)
			switch {
			case c.wantErr == "" && (err != nil || got.ClusterID != "c" || len(got.Shards) != 1 || got.Shards[0].Node != "n1"):
				t.Errorf("got %+v, %v", got, err)
			case c.wantErr != "" && (program.ExitStatus(err) != cli.ExitUsage || !strings.Contains(err.Error(), c.wantErr)):
				t.Errorf("got %+v, %v; want %q", got, err, c.wantErr)
			}
		})
	}
}

// survivor is a node that returns a recovery plan, which may be empty.
type survivor struct {
	kvdpb.UnimplementedRecoveryServer
	plan kvdpb.RecoveryPlan
}

func (*survivor) Inspect(context.Context, *kvdpb.InspectRequest) (*kvdpb.Inspection, error) {
	return &kvdpb.Inspection{Node: "n1"}, nil
}

func (s *survivor) Plan(context.Context, *kvdpb.PlanRequest) (*kvdpb.PlanResponse, error) {
	return &kvdpb.PlanResponse{Plan: &s.plan}, nil
}

// TestRecoverKeepsExistingPlanFile: an existing plan file is not overwritten, but the new plan is printed.
func TestRecoverKeepsExistingPlanFile(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := &fakeCluster{}
		f.survivor.plan.Shards = []*kvdpb.LostShard{{Shard: 7, Node: "n1", Lost: []string{"n2", "n3"}}}
		startFakeCluster(t, f)
		file := filepath.Join(t.TempDir(), "plan.json")
		if status, out, errs := f.kvctl(t.Context(), "recover", "--plan", file); status != cli.ExitOK ||
			!strings.Contains(out, "`kvctl --endpoints "+f.addr+" recover --apply "+file+"`") {
			t.Fatalf("status %d, stdout %q, stderr %q", status, out, errs)
		}
		status, out, errs := f.kvctl(t.Context(), "recover", "--plan", file)
		if status != cli.ExitUsage || !strings.Contains(out, "n2 n3") || strings.Contains(out, file) || !strings.Contains(errs, "choose another file name") {
			t.Errorf("again: status %d, stdout %q, stderr %q", status, out, errs)
		}
		status, out, errs = f.kvctl(t.Context(), "recover", "--plan", "-")
		a := &cli.App{Stdin: strings.NewReader(out)}
		if plan, err := readPlan(a, "-"); status != cli.ExitOK || err != nil || len(plan.Shards) != 1 || plan.Shards[0].ID != 7 {
			t.Errorf("to stdout: status %d, stdout %q, stderr %q: %v", status, out, errs, err)
		}
	})
}

// TestRecoverNamesTransactions: recover lists transactions that may be partially committed, and how many more there are.
func TestRecoverNamesTransactions(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := &fakeCluster{}
		f.survivor.plan.Shards = []*kvdpb.LostShard{{Shard: 7, Node: "n1"}}
		f.survivor.plan.Torn, f.survivor.plan.MoreTorn = []*kvdpb.OpenTxn{{Id: "3-3-1-80", Keys: [][]byte{[]byte("a"), []byte("b")}}, {Id: "4-3-1-80"}}, 12
		startFakeCluster(t, f)
		const want = "may be partially committed.\nThe following transactions may be affected:\n" +
			"  3-3-1-80  a b\n  4-3-1-80  -\n  and up to 12 more\n"
		if status, out, errs := f.kvctl(t.Context(), "recover"); status != cli.ExitOK || !strings.Contains(out, want) {
			t.Errorf("status %d, stdout %q, stderr %q", status, out, errs)
		}
	})
}

// TestNothingToRecover: with --plan, the exit status shows that no plan was written.
func TestNothingToRecover(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := startFakeCluster(t, &fakeCluster{})
		const said = "nothing to recover: every shard has a quorum\n"
		if status, out, errs := f.kvctl(t.Context(), "recover"); status != cli.ExitOK || out != said || errs != "" {
			t.Errorf("status %d, stdout %q, stderr %q", status, out, errs)
		}
		file := filepath.Join(t.TempDir(), "plan.json")
		status, out, errs := f.kvctl(t.Context(), "recover", "--plan", file)
		if status != cli.ExitNotFound || out != said || !strings.Contains(errs, "plan.json was not written") {
			t.Errorf("--plan: status %d, stdout %q, stderr %q", status, out, errs)
		}
		if _, err := os.Stat(file); !errors.Is(err, fs.ErrNotExist) {
			t.Errorf("the file is there: %v", err)
		}
	})
}

// TestRecoveryQuotesKeys: each transaction that a recovery may affect is on one line.
func TestRecoveryQuotesKeys(t *testing.T) {
	var out strings.Builder
	a := &cli.App{Stdout: bufio.NewWriter(&out)}
	plan := &client.RecoveryPlan{Torn: []client.TornTxn{{ID: "1", Keys: []string{"a", "b\nc"}}}}
	if err := errors.Join(explainRecovery(a, plan, "plan.json"), a.Stdout.Flush()); err != nil {
		t.Fatal(err)
	}
	if want := `  1  a "b\nc"` + "\n"; !strings.Contains(out.String(), want) {
		t.Errorf("got %q, want %q in it", &out, want)
	}
}
