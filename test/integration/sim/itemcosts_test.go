package sim

import (
	"fmt"
	"io"
	"iter"
	"maps"
	"net"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sync/errgroup"
)

const (
	fewItems, manyItems = 10, 1000

	// spareRoundTrips allows for flow control, and for the steps that a call only sometimes needs, such as closing a revision.
	spareRoundTrips = 3
	// spareBytes allows for background traffic.
	spareBytes = 24 << 10
)

// itemScripts measure all public calls that take or return items. Each gets a cluster, and runs there twice.
var itemScripts = map[string]func(*itemLab){
	"keys":      measureKeys,
	"import":    measureImport,
	"leases":    measureLeases,
	"queues":    measureQueues,
	"etcd":      measureEtcd,
	"Consul":    measureConsul,
	"ZooKeeper": measureZooKeeper,
}

// TestItemCosts: from 10 to 1,000 items, the round trips of a call grow only with the batches that its row declares, and its bytes no
// faster than the items. With -v it prints the table.
func TestItemCosts(t *testing.T) {
	measured := make(map[string]bool)
	finished := 0
	for _, name := range slices.Sorted(maps.Keys(itemScripts)) {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				l := &itemLab{latencyLab: startLatencyLab(t), few: make(map[string]itemCost), measured: measured}
				defer l.cluster.Close()
				defer l.cleanUp()
				l.cluster.setSyncDelays(0)
				l.http = l.cluster.HTTPClient("10.0.0.9") // Consul needs no registration for a host that is named by its address
				l.http.Transport.(*http.Transport).DisableKeepAlives = false
				defer l.http.CloseIdleConnections()

				for _, n := range []int{fewItems, manyItems} {
					l.n = n
					itemScripts[name](l)
				}
				finished++
			})
		})
	}
	if finished == len(itemScripts) {
		checkAllCallsAreClassified(t, measured)
	}
}

// itemLab runs a script for n items.
type itemLab struct {
	*latencyLab
	n        int
	http     *http.Client
	few      map[string]itemCost // by row
	measured map[string]bool     // by call
}

// itemCall makes a call, and returns the number of items that it has handled. A limit of its API may keep that below n.
type itemCall func() (items int, err error)

// itemCost is what a call causes in the whole cluster. bytes includes replication and heartbeats.
type itemCost struct{ items, roundTrips, entries, bytes int }

// itemRule is how the cost of a call may grow.
type itemRule struct {
	batch     int  // unless it is 0, the round trips may repeat for each batch of this many items
	isSummary bool // the result does not contain the items, so the bytes must not grow either
}

// row measures a call. Its name begins with the API and the call, as in "Go Client.Txn".
func (l *itemLab) row(name string, call itemCall) { l.measureRow(name, itemRule{}, call) }

func (l *itemLab) summary(name string, call itemCall) {
	l.measureRow(name, itemRule{isSummary: true}, call)
}

func (l *itemLab) batched(size int, name string, call itemCall) {
	l.measureRow(name, itemRule{batch: size}, call)
}

func (l *itemLab) measureRow(name string, rule itemRule, call itemCall) {
	words := strings.Fields(name)
	l.measured[words[0]+" "+strings.TrimSuffix(words[1], ",")] = true

	time.Sleep(latencyIdleTime)
	entries := l.entries()
	bytes := l.cluster.Net.Traffic.Bytes()
	began := time.Now()
	items, err := call()
	if err != nil || items < min(l.n, 60) {
		l.t.Errorf("%s: got %d items and the error %v, want %d", name, items, err, l.n)
		return
	}
	got := itemCost{items: items, roundTrips: int(time.Since(began) / latencyRoundTrip), bytes: l.cluster.Net.Traffic.Bytes() - bytes}
	got.entries = l.entries() - entries
	few, ok := l.few[name]
	if !ok {
		l.few[name] = got
		return
	}

	l.t.Logf("| %s | %d, %d | %d, %d round trips | %d, %d entries | %d, %d kB |",
		name, few.items, got.items, few.roundTrips, got.roundTrips, few.entries, got.entries, few.bytes/1000, got.bytes/1000)
	repeats, growth := 1, got.items/few.items+1
	if rule.batch > 0 {
		repeats = (got.items + rule.batch - 1) / rule.batch
	}
	if words[0] != "Go" { // a gateway repeats a read once if its response exceeds the first grant of memory
		repeats *= 2
	}
	if rule.isSummary {
		growth = 1
	}
	if want := repeats*few.roundTrips + spareRoundTrips; got.roundTrips > want {
		l.t.Errorf("%s: got %d round trips for %d items, want at most %d", name, got.roundTrips, got.items, want)
	}
	if want := growth*few.bytes + spareBytes; got.bytes > want {
		l.t.Errorf("%s: got %d bytes for %d items, want at most %d", name, got.bytes, got.items, want)
	}
}

// entries returns the number of log entries that all leaders have proposed.
func (l *itemLab) entries() int {
	return int((&txnFleet{Cluster: l.cluster}).samples("kvd_shard_entry_commands"))
}

// itemPattern matches the part that identifies an item in its name.
var itemPattern = regexp.MustCompile(`item\d{4}`)

// names returns n names. The format has a verb for the identifying part.
func (l *itemLab) names(format string) []string {
	names := make([]string, l.n)
	for i := range names {
		names[i] = fmt.Sprintf(format, fmt.Sprintf("item%04d", i))
	}
	return names
}

// prepare calls f concurrently for all items.
func (l *itemLab) prepare(items []string, f func(item string) error) {
	var calls errgroup.Group
	for _, item := range items {
		calls.Go(func() error { return f(item) })
	}
	l.check(calls.Wait())
}

// all is for a call whose success means that it has handled all items.
func (l *itemLab) all(call func() error) itemCall {
	return func() (int, error) { return l.n, call() }
}

// send sends a request such as "PUT keys/a BODY". As in the Python and TypeScript clients, the HTTP API's writes have an idempotency key.
func (l *itemLab) send(port, line string) (response string, _ error) {
	method, rest, _ := strings.Cut(line, " ")
	path, body, _ := strings.Cut(rest, " ")
	req, err := http.NewRequestWithContext(l.t.Context(), method, "http://"+net.JoinHostPort(l.gateway, port)+"/v1/"+path, strings.NewReader(body))
	if err != nil {
		return "", err
	}
	isSetSettle := strings.HasPrefix(path, "queue-sets/") && strings.HasSuffix(path, "/settle")
	if port == HTTPPort && method != http.MethodGet && path != "txn-batch" && !isSetSettle {
		req.Header.Set("Idempotency-Key", l.newKey())
	}
	resp, err := l.http.Do(req)
	if err != nil {
		return "", err
	}
	defer resp.Body.Close()
	data, err := io.ReadAll(resp.Body)
	if resp.StatusCode != http.StatusOK {
		return "", fmt.Errorf("%.100s: got %s %.300s", line, resp.Status, data)
	}
	return string(data), err
}

// request is for a request that names its items, or whose response does.
func (l *itemLab) request(port, line string) itemCall {
	return func() (int, error) {
		response, err := l.send(port, line)
		return countItems(line + response), err
	}
}

// matches is for a request whose response contains a text once per item.
func (l *itemLab) matches(port, line, text string) itemCall {
	return func() (int, error) {
		response, err := l.send(port, line)
		return strings.Count(response, text), err
	}
}

// total is for a request to the HTTP API whose response has the number of items in a field.
func (l *itemLab) total(line, field string) itemCall {
	return func() (total int, _ error) {
		response, err := l.send(HTTPPort, line)
		if err != nil {
			return 0, err
		}
		_, value, _ := strings.Cut(response, `"`+field+`":`)
		_, err = fmt.Sscanf(value, "%d", &total)
		return total, err
	}
}

func countItems(text string) int {
	return len(slices.Compact(slices.Sorted(slices.Values(itemPattern.FindAllString(text, -1)))))
}

// jsonItems returns a JSON array with an element for each item. The format has a verb for the item.
func jsonItems(format string, items []string) string {
	return "[" + strings.Join(mapItems(items, func(item string) string { return fmt.Sprintf(format, item) }), ",") + "]"
}

func mapItems[From, To any](items []From, f func(From) To) []To {
	out := make([]To, len(items))
	for i, item := range items {
		out[i] = f(item)
	}
	return out
}

func lengthOf[T any](items []T, err error) (int, error) { return len(items), err }

// yielded is for a call that returns an iterator.
func yielded[T any](items iter.Seq2[T, error]) itemCall {
	return func() (n int, _ error) {
		for _, err := range items {
			if err != nil {
				return n, err
			}
			n++
		}
		return n, nil
	}
}
