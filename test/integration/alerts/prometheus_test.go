package alerts

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/checkout"
	"github.com/kvd-io/kvd/test/integration/sim"
)

const (
	rulesFile     = "../../../deploy/prometheus/kvd.rules.yaml"
	dashboardFile = "../../../deploy/grafana/kvd.json"
	// scrapeInterval is the time between two scrapes, and between two evaluations of the rules.
	scrapeInterval = 30 * time.Second
)

// prometheus scrapes nodes, and records the metrics for promtool.
type prometheus struct {
	t       *testing.T
	c       *sim.Cluster
	targets []string // nodes that are scraped, running or not
	// unwatchedNode is a node that is not scraped.
	unwatchedNode string
	beforeScrape  func()
	http          http.Client
	scrapes       int                 // number of scrapes so far
	series        map[string][]string // values by series; each has one value per scrape
	tests         []exprTest
}

// These types have the format of test files for promtool.
type (
	testFile struct {
		Rules    []string    `json:"rule_files"`
		Interval string      `json:"evaluation_interval"`
		Tests    []testGroup `json:"tests"`
	}
	testGroup struct {
		Name     string        `json:"name"`
		Interval string        `json:"interval"`
		Series   []inputSeries `json:"input_series"`
		Exprs    []exprTest    `json:"promql_expr_test"`
	}
	inputSeries struct {
		Series string `json:"series"`
		Values string `json:"values"`
	}
	exprTest struct {
		Expr    string   `json:"expr"`
		Time    string   `json:"eval_time"`
		Samples []sample `json:"exp_samples"`
	}
	sample struct {
		Labels string  `json:"labels"`
		Value  float64 `json:"value"`
	}
)

func newPrometheus(t *testing.T, c *sim.Cluster) *prometheus {
	p := &prometheus{t: t, c: c, beforeScrape: func() {}, series: make(map[string][]string)}
	p.http.Transport = &http.Transport{
		DisableKeepAlives:  true,
		DisableCompression: true, // compression would only cost CPU time
		DialContext: func(ctx context.Context, _, addr string) (net.Conn, error) {
			return c.Net.Host("prometheus").Dial(ctx, addr)
		},
	}
	return p
}

// scrapeFor scrapes all nodes that have ever run, except the one that Prometheus does not watch, at each interval until
// d has passed.
func (p *prometheus) scrapeFor(d time.Duration) {
	p.t.Helper()
	for _, name := range p.c.Names() {
		if name != p.unwatchedNode && p.c.Node(name) != nil && !slices.Contains(p.targets, name) {
			p.targets = append(p.targets, name)
		}
	}

	for end := time.Now().Add(d); time.Now().Before(end); {
		time.Sleep(scrapeInterval)
		p.beforeScrape()
		for _, node := range p.targets {
			labels := fmt.Sprintf(`instance="%s:%s",job="kvd"`, node, sim.HTTPPort)
			upValue := "1"
			if err := p.scrape(node, labels); err != nil {
				upValue = "0"
				if p.c.Node(node) != nil {
					p.t.Errorf("scrape %s: %v", node, err)
				}
			}
			p.add("up{"+labels+"}", upValue)
		}
		p.scrapes++
	}
}

// scrape records the current metrics of a node, with additional labels.
func (p *prometheus) scrape(node, labels string) error {
	ctx, cancel := context.WithTimeout(p.t.Context(), 10*time.Second)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+net.JoinHostPort(node, sim.HTTPPort)+"/metrics", nil)
	if err != nil {
		return err
	}
	resp, err := p.http.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if err != nil || resp.StatusCode != http.StatusOK {
		return errors.Join(err, errors.New(resp.Status))
	}

	for line := range strings.Lines(string(body)) {
		if strings.HasPrefix(line, "#") {
			continue
		}
		line = strings.TrimSpace(line)
		end := strings.LastIndexByte(line, ' ')
		name, seriesLabels, labelled := strings.Cut(line[:end], "{")
		if !labelled {
			seriesLabels = "}"
		}
		p.add(name+"{"+labels+","+seriesLabels, line[end+1:])
	}
	return nil
}

// add records the value of a series in the current scrape. Gaps are filled as promtool expects them.
func (p *prometheus) add(series, value string) {
	values := p.series[series]
	if missed := p.scrapes - len(values); missed > 0 {
		if len(values) > 0 {
			values, missed = append(values, "stale"), missed-1
		}
		values = append(values, slices.Repeat([]string{"_"}, missed)...)
	}
	p.series[series] = append(values, value)
}

// newAlertTest returns a test that exactly the given alerts fire at a time after the first scrape.
func newAlertTest(after time.Duration, alerts ...string) exprTest {
	test := exprTest{Expr: `group by (alertname) (ALERTS{alertstate="firing"})`, Time: after.String()}
	for _, name := range alerts {
		test.Samples = append(test.Samples, sample{fmt.Sprintf("{alertname=%q}", name), 1})
	}
	return test
}

// newTestGroup returns the tests, with the series of all metrics that occur in a file.
func (p *prometheus) newTestGroup(name, file string) testGroup {
	p.t.Helper()
	text, err := os.ReadFile(file)
	if err != nil {
		p.t.Fatal(err)
	}
	g := testGroup{Name: name, Interval: scrapeInterval.String(), Exprs: p.tests}
	for _, series := range slices.Sorted(maps.Keys(p.series)) {
		metric, _, _ := strings.Cut(series, "{")
		if !bytes.Contains(text, []byte(metric)) {
			continue
		}
		values := p.series[series]
		if len(values) < p.scrapes {
			values = append(slices.Clip(values), "stale")
		}
		g.Series = append(g.Series, inputSeries{series, strings.Join(values, " ")})
	}
	return g
}

// runRuleTests runs promtool with the rules and the given tests.
func runRuleTests(t *testing.T, groups ...testGroup) {
	t.Helper()
	rules, err := filepath.Abs(rulesFile)
	if err != nil {
		t.Fatal(err)
	}
	tests, err := json.Marshal(testFile{Rules: []string{rules}, Interval: scrapeInterval.String(), Tests: groups}) // JSON is YAML
	if err != nil {
		t.Fatal(err)
	}
	file := filepath.Join(t.TempDir(), "tests.yaml")
	if err := os.WriteFile(file, tests, 0o600); err != nil {
		t.Fatal(err)
	}
	runPromtool(t, "test", "rules", file)
}

// runPromtool runs promtool, which has to succeed.
func runPromtool(t *testing.T, args ...string) {
	t.Helper()
	checkout.Track()
	if out, err := exec.CommandContext(t.Context(), findPromtool(t), args...).CombinedOutput(); err != nil {
		t.Errorf("promtool: %v\n%s", err, out)
	}
}

// findPromtool returns the path of promtool. Without promtool, it skips the test.
func findPromtool(t *testing.T) string {
	t.Helper()
	if path, err := filepath.Abs("../../../.tools/promtool"); err == nil {
		if _, err := os.Stat(path); err == nil {
			return path
		}
	}
	path, err := exec.LookPath("promtool")
	if err != nil {
		t.Skip("needs promtool: make test-alerts installs it")
	}
	return path
}
