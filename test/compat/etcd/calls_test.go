package etcd

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// These calls are recorded in testdata. reference_test.go makes others, and compares kvd with a running etcd.
const recordedSeed, recordedCallCount = 1, 500

// randomCaller sends random requests with the etcd client, and records the responses. The requests depend only on the seed
// and on earlier responses. All names in the responses are the same for every cluster.
type randomCaller struct {
	client    *clientv3.Client
	random    *rand.Rand
	writes    []int64 // revisions of all writes so far
	leases    []clientv3.LeaseID
	compacted int // index in writes up to which the keyspace is compacted
	lines     []string
	// staleHeaders counts responses with a lower revision than an earlier write. etcd sends them after empty transactions.
	staleHeaders int
}

// TestCalls: kvd responds to random requests as etcd did.
func TestCalls(t *testing.T) {
	t.Parallel()
	p := makeRandomCalls(t, dial(t, start(t).EtcdEndpoints()...), recordedSeed, recordedCallCount)
	compareRecorded(t, "calls.txt", strings.Join(p.lines, "\n"))
	if p.staleHeaders > 0 {
		t.Errorf("%d responses have a lower revision than an earlier write", p.staleHeaders)
	}
}

// TestNestedPutAndDelete: a key that a transaction creates and deletes again causes no event, whereas etcd sends two.
func TestNestedPutAndDelete(t *testing.T) {
	t.Parallel()
	c, ctx := dial(t, start(t).EtcdEndpoints()...), testContext(t)
	nested := func(op clientv3.Op) clientv3.Op { return clientv3.OpTxn(nil, []clientv3.Op{op}, nil) }
	resp, err := c.Txn(ctx).Then(nested(clientv3.OpPut("a", "")), nested(clientv3.OpDelete("a")), clientv3.OpPut("b", "")).Commit()
	if err != nil {
		t.Fatal(err)
	}
	if got := resp.Responses[1].GetResponseTxn().Responses[0].GetResponseDeleteRange().Deleted; got != 1 {
		t.Errorf("deleted %d keys, want 1", got)
	}
	events := (<-c.Watch(ctx, "", clientv3.WithPrefix(), clientv3.WithRev(resp.Header.Revision))).Events
	if len(events) != 1 || string(events[0].Kv.Key) != "b" {
		t.Errorf("got events %v, want only the put of b", events)
	}
}

// makeRandomCalls makes n calls, and returns a line for each. The last line has the events of a watch over the whole time.
func makeRandomCalls(t testing.TB, c *clientv3.Client, seed uint64, n int) *randomCaller {
	t.Helper()
	ctx := testContext(t)
	p := &randomCaller{client: c, random: rand.New(rand.NewPCG(seed, 0))}
	first, err := c.Put(ctx, "a", "first")
	if err != nil {
		t.Fatal(err)
	}
	p.writes = append(p.writes, first.Header.Revision)

	watch := c.Watch(ctx, "", clientv3.WithPrefix(), clientv3.WithRev(first.Header.Revision), clientv3.WithPrevKV())
	// Only a watch that has received its first event is safe from the compactions below.
	if resp := <-watch; resp.Err() != nil {
		t.Fatal(resp.Err())
	}

	for range n {
		p.lines = append(p.lines, p.makeCall(ctx))
	}

	last, err := c.Put(ctx, "a", "last")
	if err != nil {
		t.Fatal(err)
	}
	p.writes = append(p.writes, last.Header.Revision)
	p.lines = append(p.lines, "watched all calls"+p.events(ctx, watch, first.Header.Revision, last.Header.Revision))
	replaceRevisions(p.lines)
	return p
}

// pick returns one of several values.
func pick[T any](p *randomCaller, choices ...T) T { return choices[p.random.IntN(len(choices))] }

func (p *randomCaller) chance(percent int) bool { return p.random.IntN(100) < percent }

var keys = []string{"a", "a/1", "a/2", "a0", "b", "b/1", "c"}

// randomRevision returns the revision of a recent write, or sometimes a future one.
func (p *randomCaller) randomRevision() (int64, string) {
	if p.chance(5) {
		return p.writes[len(p.writes)-1] + 1<<50, "the future"
	}
	// Only recent ones, because most older ones are compacted.
	const recent = 12
	r := p.writes[max(0, len(p.writes)-1-p.random.IntN(recent))]
	return r, formatRevision(r)
}

// randomSpan returns a random key or range.
func (p *randomCaller) randomSpan() (string, string, []clientv3.OpOption) {
	key := pick(p, keys...)
	switch p.random.IntN(6) {
	case 0:
		return key, "prefix " + key, []clientv3.OpOption{clientv3.WithPrefix()}
	case 1:
		return key, "from " + key, []clientv3.OpOption{clientv3.WithFromKey()}
	case 2:
		end := pick(p, keys...)
		return key, key + " to " + end, []clientv3.OpOption{clientv3.WithRange(end)}
	case 3:
		return "", "all", []clientv3.OpOption{clientv3.WithPrefix()}
	default:
		return key, key, nil
	}
}

func (p *randomCaller) randomGet() (clientv3.Op, string) {
	key, text, opts := p.randomSpan()
	text = "get " + text
	add := func(percent int, name string, opt clientv3.OpOption) {
		if p.chance(percent) {
			text += " " + name
			opts = append(opts, opt)
		}
	}

	limit := 1 + p.random.IntN(4)
	add(40, fmt.Sprintf("limit %d", limit), clientv3.WithLimit(int64(limit)))
	target := pick(p, clientv3.SortByKey, clientv3.SortByCreateRevision, clientv3.SortByModRevision, clientv3.SortByValue, clientv3.SortByVersion)
	order := pick(p, clientv3.SortNone, clientv3.SortAscend, clientv3.SortDescend)
	if order == clientv3.SortNone { // with another target, etcd applies the limit before it sorts
		target = clientv3.SortByKey
	}
	add(40, fmt.Sprintf("sort %d %d", target, order), clientv3.WithSort(target, order))
	add(10, "keys", clientv3.WithKeysOnly())
	add(10, "count", clientv3.WithCountOnly())

	rev, name := p.randomRevision()
	add(20, "at "+name, clientv3.WithRev(rev))
	for _, bound := range []struct {
		name string
		opt  func(int64) clientv3.OpOption
	}{
		{"min mod", clientv3.WithMinModRev}, {"max mod", clientv3.WithMaxModRev},
		{"min create", clientv3.WithMinCreateRev}, {"max create", clientv3.WithMaxCreateRev},
	} {
		rev, name := p.randomRevision()
		if name == "the future" { // would exclude what the same transaction has put: its revision is not known yet
			rev, name = p.writes[0], formatRevision(p.writes[0])
		}
		add(5, bound.name+" "+name, bound.opt(rev))
	}
	return clientv3.OpGet(key, opts...), text
}

func (p *randomCaller) randomPut() (clientv3.Op, string) {
	key, value := pick(p, keys...), strconv.Itoa(p.random.IntN(100))
	text := "put " + key
	var opts []clientv3.OpOption
	if p.chance(10) {
		text = text + " same value"
		value = ""
		opts = append(opts, clientv3.WithIgnoreValue())
	} else {
		text += "=" + value
	}

	switch {
	case p.chance(10):
		text, opts = text+" same lease", append(opts, clientv3.WithIgnoreLease())
	case len(p.leases) > 0 && p.chance(30):
		i := p.random.IntN(len(p.leases))
		text, opts = text+fmt.Sprintf(" lease %d", i), append(opts, clientv3.WithLease(p.leases[i]))
	}
	if p.chance(30) {
		text, opts = text+" prev", append(opts, clientv3.WithPrevKV())
	}
	return clientv3.OpPut(key, value, opts...), text
}

func (p *randomCaller) randomDelete() (clientv3.Op, string) {
	key, text, opts := p.randomSpan()
	if p.chance(40) {
		text, opts = text+" prev", append(opts, clientv3.WithPrevKV())
	}
	return clientv3.OpDelete(key, opts...), "delete " + text
}

func (p *randomCaller) randomCompare() (clientv3.Cmp, string) {
	key, sign := pick(p, keys...), pick(p, "=", "!=", "<", ">")
	var cmp clientv3.Cmp
	var text string
	rev, name := p.randomRevision()
	switch p.random.IntN(5) {
	case 0:
		value := strconv.Itoa(p.random.IntN(100))
		cmp, text = clientv3.Compare(clientv3.Value(key), sign, value), "value "+sign+" "+value
	case 1:
		version := p.random.IntN(4)
		cmp, text = clientv3.Compare(clientv3.Version(key), sign, version), fmt.Sprintf("version %s %d", sign, version)
	case 2:
		cmp, text = clientv3.Compare(clientv3.ModRevision(key), sign, rev), "mod "+sign+" "+name
	case 3:
		cmp, text = clientv3.Compare(clientv3.CreateRevision(key), sign, rev), "create "+sign+" "+name
	default:
		cmp, text = clientv3.Compare(clientv3.LeaseValue(key), sign, 0), "lease "+sign+" 0"
	}

	if p.chance(15) {
		return cmp.WithPrefix(), "prefix " + key + " " + text
	}
	return cmp, key + " " + text
}

func (p *randomCaller) randomTxn(depth int) (clientv3.Op, string) {
	var cmps []clientv3.Cmp
	var texts [3][]string
	for range p.random.IntN(3) {
		cmp, text := p.randomCompare()
		cmps, texts[0] = append(cmps, cmp), append(texts[0], text)
	}

	var branches [2][]clientv3.Op
	for i := range branches {
		for range p.random.IntN(4) {
			op, text := p.randomOp(depth)
			// etcd accepts transactions that put keys and delete them by a range without an end. kvd rejects them.
			if strings.HasPrefix(text, "delete from") || strings.HasPrefix(text, "delete all") {
				op, text = p.randomGet()
			}
			// etcd's duplicate check misses a put and a later delete in sibling transactions: see TestNestedPutAndDelete.
			nestedPut := func(s string) bool { return strings.HasPrefix(s, "txn") && strings.Contains(s, "put ") }
			if op.IsTxn() && strings.Contains(text, "delete ") && slices.ContainsFunc(texts[i+1], nestedPut) {
				op, text = p.randomGet()
			}
			branches[i], texts[i+1] = append(branches[i], op), append(texts[i+1], text)
		}
	}

	join := func(s []string) string { return strings.Join(s, "; ") }
	return clientv3.OpTxn(cmps, branches[0], branches[1]), fmt.Sprintf("txn if [%s] then [%s] else [%s]", join(texts[0]), join(texts[1]), join(texts[2]))
}

// randomOp returns a random operation of a transaction. Up to depth levels of transactions may be nested in it.
func (p *randomCaller) randomOp(depth int) (clientv3.Op, string) {
	switch n := p.random.IntN(100); {
	case n < 35:
		return p.randomGet()
	case n < 75:
		return p.randomPut()
	case n < 85 || depth == 0:
		return p.randomDelete()
	default:
		return p.randomTxn(depth - 1)
	}
}

// makeCall sends one request, and returns it with its response.
func (p *randomCaller) makeCall(ctx context.Context) string {
	switch n := p.random.IntN(100); {
	case n < 2:
		return p.compact(ctx)
	case n < 8:
		return p.callLease(ctx)
	case n < 11:
		return p.callWatch(ctx)
	}

	const depth = 2
	op, text := p.randomOp(depth)
	if p.chance(25) && !op.IsTxn() {
		op, text = p.randomTxn(depth)
	}

	resp, err := p.client.Do(ctx, op)
	switch {
	case err != nil && (strings.Contains(text, "same value lease") || (op.IsTxn() && !errors.Is(err, rpctypes.ErrDuplicateKey))):
		return text + ": refused" // a key and a lease may both be missing, and then both errors are correct
	case strings.HasSuffix(text, "then [] else []"):
		return text + ": done" // etcd may compare old versions if there are no operations
	case err != nil:
		return text + ": " + err.Error()
	}

	var result string
	var wrote bool
	var header int64
	switch {
	case resp.Get() != nil:
		result, header = getResponse(resp.Get()), resp.Get().Header.Revision
	case resp.Put() != nil:
		result = formatVersion(resp.Put().PrevKv)
		header = resp.Put().Header.Revision
		wrote = true
	case resp.Del() != nil:
		result = deleteResponse(resp.Del())
		header = resp.Del().Header.Revision
		wrote = resp.Del().Deleted > 0
	default:
		result, wrote = txnResponse(resp.Txn())
		header = resp.Txn().Header.Revision
	}
	return text + ": " + result + p.checkRevision(header, wrote)
}

// checkRevision checks the revision in a response header. A write must have a new revision, which is added to the recorded
// response. Other requests must not have a lower revision than the last write.
func (p *randomCaller) checkRevision(revision int64, wrote bool) string {
	switch last := p.writes[len(p.writes)-1]; {
	case wrote && revision > last:
		p.writes = append(p.writes, revision)
		return " in " + formatRevision(revision)
	case wrote:
		return " in a revision that is not new"
	case revision < last:
		p.staleHeaders++
	}
	return ""
}

func (p *randomCaller) compact(ctx context.Context) string {
	rev, name := p.randomRevision()
	resp, err := p.client.Compact(ctx, rev)
	if err != nil {
		return "compact " + name + ": " + err.Error()
	}
	p.compacted = slices.Index(p.writes, rev)
	return "compact " + name + ": done" + p.checkRevision(resp.Header.Revision, false)
}

func (p *randomCaller) callLease(ctx context.Context) string {
	const ttl = 600
	if len(p.leases) < 2 || p.chance(20) {
		resp, err := p.client.Grant(ctx, ttl)
		if err != nil {
			return "grant: " + err.Error()
		}
		p.leases = append(p.leases, resp.ID)
		return fmt.Sprintf("grant: lease %d for %d s", len(p.leases)-1, resp.TTL)
	}

	i := p.random.IntN(len(p.leases))
	id := p.leases[i]
	switch p.random.IntN(3) {
	case 0:
		_, err := p.client.Revoke(ctx, id)
		return fmt.Sprintf("revoke lease %d: %v", i, err)
	case 1:
		resp, err := p.client.KeepAliveOnce(ctx, id)
		if err != nil {
			return fmt.Sprintf("keep lease %d: %v", i, err)
		}
		return fmt.Sprintf("keep lease %d: %d s", i, resp.TTL)
	default:
		resp, err := p.client.TimeToLive(ctx, id, clientv3.WithAttachedKeys())
		if err != nil {
			return fmt.Sprintf("lease %d: %v", i, err)
		}
		slices.SortFunc(resp.Keys, func(a, b []byte) int { return strings.Compare(string(a), string(b)) })
		return fmt.Sprintf("lease %d: lives %t, granted %d s, keys %q", i, resp.TTL > 0, resp.GrantedTTL, resp.Keys)
	}
}

// callWatch reads the events since a recent revision.
func (p *randomCaller) callWatch(ctx context.Context) string {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	key, text, opts := p.randomSpan()
	last := p.writes[len(p.writes)-1]
	since := last + 1
	text = "watch " + text
	const recent = 20
	if i := p.compacted + 1 + p.random.IntN(recent); i < len(p.writes) {
		since = p.writes[i]
		text, opts = text+" since "+formatRevision(since), append(opts, clientv3.WithRev(since))
	} else {
		text += " from now on" // etcd does not confirm watches that start in the future
	}

	if p.chance(50) {
		text, opts = text+" prev", append(opts, clientv3.WithPrevKV())
	}
	switch p.random.IntN(4) {
	case 0:
		text, opts = text+" no puts", append(opts, clientv3.WithFilterPut())
	case 1:
		text, opts = text+" no deletes", append(opts, clientv3.WithFilterDelete())
	}
	return text + p.events(ctx, p.client.Watch(ctx, key, opts...), since, last)
}

// events returns the events of a watch between two revisions. Without a start revision, a node of etcd may also return
// older ones that it has not applied yet. events sorts the events of one transaction by key, and keeps only
// the last one of each key: etcd returns an event for each operation, in their order, and kvd one for each key.
func (p *randomCaller) events(ctx context.Context, watch clientv3.WatchChan, since, upTo int64) string {
	var events []*clientv3.Event
	eventText := func(end string) string {
		var text strings.Builder
		for i, e := range events {
			if i > 0 && e.Kv.ModRevision < events[i-1].Kv.ModRevision {
				text.WriteString(" OUT OF ORDER")
			}
		}
		slices.SortStableFunc(events, func(a, b *clientv3.Event) int {
			return cmp.Or(cmp.Compare(a.Kv.ModRevision, b.Kv.ModRevision), bytes.Compare(a.Kv.Key, b.Kv.Key))
		})
		for i, e := range events {
			if i+1 < len(events) && e.Kv.ModRevision == events[i+1].Kv.ModRevision && bytes.Equal(e.Kv.Key, events[i+1].Kv.Key) {
				continue
			}
			fmt.Fprintf(&text, "; %v %s before %s", e.Type, formatVersion(e.Kv), formatVersion(e.PrevKv))
		}
		return text.String() + end
	}

	const interval = 100 * time.Millisecond // etcd does not respond while a watch is behind
	ticker := time.NewTicker(interval)
	defer ticker.Stop()
	for {
		select {
		case resp, open := <-watch:
			if !open || resp.Err() != nil {
				return eventText(fmt.Sprintf(": %v", resp.Err()))
			}
			events = append(events, slices.DeleteFunc(resp.Events, func(e *clientv3.Event) bool { return e.Kv.ModRevision < since })...)
			if resp.IsProgressNotify() && resp.Header.Revision >= upTo {
				return eventText("")
			}
		case <-ticker.C:
			if err := p.client.RequestProgress(ctx); err != nil {
				return eventText(": " + err.Error())
			}
		}
	}
}
