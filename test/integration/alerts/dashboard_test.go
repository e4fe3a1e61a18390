package alerts

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// dashboard has the fields of Grafana's JSON file that the tests need.
type dashboard struct {
	Panels []struct {
		ID      int
		Type    string
		Title   string
		GridPos struct{ X, Y, W, H int }
		Targets []struct{ Expr string }
	}
}

// TestDashboard: no panels overlap, and each query returns data for a busy cluster that has lost a node.
func TestDashboard(t *testing.T) {
	t.Parallel()
	text, err := os.ReadFile(dashboardFile)
	if err != nil {
		t.Fatal(err)
	}
	var d dashboard
	if err := json.Unmarshal(text, &d); err != nil {
		t.Fatal(err)
	}

	ids, panelAt := make(map[int]bool), make(map[[2]int]string)
	var tests []exprTest
	const length = 8 * time.Minute
	for _, p := range d.Panels {
		if ids[p.ID] {
			t.Errorf("panel %q has the same id %d as another one", p.Title, p.ID)
		}
		ids[p.ID] = true
		for i := range p.GridPos.W * p.GridPos.H {
			cell := [2]int{p.GridPos.X + i%p.GridPos.W, p.GridPos.Y + i/p.GridPos.W}
			if panelAt[cell] != "" || cell[0] >= 24 {
				t.Errorf("panel %q overlaps %q or the edge", p.Title, panelAt[cell])
				break
			}
			panelAt[cell] = p.Title
		}

		for _, target := range p.Targets {
			expr := strings.NewReplacer("$cluster", ".*", "$__rate_interval", "2m").Replace(target.Expr)
			tests = append(tests, exprTest{
				Expr:    fmt.Sprintf("count(%s) > bool 0", expr),
				Time:    length.String(),
				Samples: []sample{{"{}", 1}},
			})
		}
	}
	if len(tests) < 20 {
		t.Fatalf("%d queries found", len(tests))
	}

	findPromtool(t)
	var scraped testGroup
	synctest.Test(t, func(t *testing.T) {
		c := sim.Start(t, sim.Config{})
		defer c.Close()
		p := newPrometheus(t, c)
		c.WaitReady(time.Minute, c.Names()...)
		cl := c.Connect("app", client.Config{})
		p.beforeScrape = func() {
			var puts []client.Op
			for i := range 10 { // enough keys to reach all shards
				puts = append(puts, client.OpPut(fmt.Sprint(i), nil))
			}
			if _, err := cl.Txn(t.Context(), client.Txn{Then: puts}); err != nil {
				t.Errorf("transaction: %v", err)
			}
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			_, _ = c.KV("n1").Get(ctx, &kvdpb.GetRequest{Op: &kvdpb.GetOp{Key: []byte("0")}}) // fails while n1 is partitioned
		}

		p.scrapeFor(time.Minute)
		c.Net.Partition([]string{"n1"}, []string{"n2", "n3"})
		p.scrapeFor(length)
		scraped = p.newTestGroup("dashboard", dashboardFile)
	})

	scraped.Exprs = tests
	runRuleTests(t, scraped)
}
