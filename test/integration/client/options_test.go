package client_test

import (
	"errors"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// TestEveryOptionCounts makes each call of optionCalls with each option that its type admits, and compares the outcome with that of
// the call without the option. TestEveryOptionIsListed keeps both tables complete.

// option is a sample of an option.
type option struct {
	value func(*optionScene) any
	// prepare, if set, creates the situation in which the option matters.
	prepare func(*optionScene)
}

func fixed(value any) option { return option{value: func(*optionScene) any { return value }} }

func derived[O any](value func(*optionScene) O) option {
	return option{value: func(s *optionScene) any { return value(s) }}
}

func (o option) after(prepare func(*optionScene)) option {
	o.prepare = prepare
	return o
}

var options = map[string]option{
	"IfRevision": fixed(client.IfRevision(1)),
	"CreateOnly": fixed(client.CreateOnly()),
	"WithPrev":   fixed(client.WithPrev()),
	"WithFence":  fixed(client.WithFence("unheld", 1)),
	"WithLease":  derived(func(s *optionScene) client.PutOption { return client.WithLease(must(s.cl.Grant(s.ctx, 3*time.Hour))) }),
	"WithTTL":    fixed(client.WithTTL(4 * time.Hour)),
	"KeepTTL":    fixed(client.KeepTTL()),
	"EnsureTTL":  fixed(client.EnsureTTL(4 * time.Hour)),
	"Min":        fixed(client.Min(100)),
	"Max":        fixed(client.Max(-100)),
	"SumInto":    derived(func(s *optionScene) client.PutOption { return client.SumInto(&s.sum) }),

	"Stale":      fixed(client.Stale()).after((*optionScene).loseQuorum),
	"Snapshot":   fixed(client.Snapshot()).after((*optionScene).writeUnseen),
	"Instant":    fixed(client.Instant()).after((*optionScene).writeElsewhere),
	"AtRevision": derived(func(s *optionScene) client.ReadOption { return client.AtRevision(s.firstRevision) }),

	"Prefix":          derived(func(s *optionScene) client.SelectOption { return client.Prefix(s.dir + "b") }),
	"From":            derived(func(s *optionScene) client.SelectOption { return client.From(s.dir + "z") }),
	"To":              derived(func(s *optionScene) client.SelectOption { return client.To(s.dir + "a") }),
	"IncludeReserved": fixed(client.IncludeReserved()).after((*optionScene).selectReserved),

	"Limit":    fixed(client.Limit(1)),
	"Reverse":  fixed(client.Reverse()),
	"KeysOnly": fixed(client.KeysOnly()),
	"Info":     derived(func(s *optionScene) client.RangeOption { return client.Info(&s.info) }),
	"PageToken": derived(func(s *optionScene) client.RangeOption {
		return client.PageToken(must(s.cl.RangePage(s.ctx, client.Prefix(s.dir), client.Limit(1))).NextToken)
	}),

	"Key":                   fixed(client.Key("other")),
	"FromRevision":          derived(func(s *optionScene) client.WatchOption { return client.FromRevision(s.firstRevision) }),
	"UntilRevision":         fixed(client.UntilRevision(0)),
	"Initial":               fixed(client.Initial()),
	"PutsOnly":              fixed(client.PutsOnly()),
	"DeletesOnly":           fixed(client.DeletesOnly()),
	"Progress":              fixed(client.Progress(time.Second)),
	"Buffer":                fixed(client.Buffer(1500)),
	"BufferQuota":           derived(func(s *optionScene) client.WatchOption { return client.BufferQuota(s.recordQuota) }),
	"WithProgressRequester": derived(func(*optionScene) client.WatchOption { return client.WithProgressRequester(requestedProgress()) }),

	"ForLock":     fixed(client.ForLock(sceneLock)),
	"CopyFor":     fixed(client.CopyFor("")),
	"WithFullTTL": fixed(client.WithFullTTL(2 * time.Hour)),

	"HoldSince": fixed(client.HoldSince(1)).after((*optionScene).compact),
	"HoldFor":   fixed(client.HoldFor(time.Second)),
	"HoldAs":    derived(func(s *optionScene) client.HoldOption { return client.HoldAs(s.dir) }),

	"TTL":   fixed(concurrency.TTL(time.Minute)),
	"Owner": fixed(concurrency.Owner("owner")),

	"Value":     fixed(concurrency.Value([]byte("value"))),
	"Reentrant": fixed(concurrency.Reentrant("owner")),
	"Delay":     fixed(concurrency.Delay(time.Minute)),

	"Visibility":  fixed(concurrency.Visibility(time.Second)),
	"Worker":      fixed(concurrency.Worker("other")),
	"DeadLetters": fixed(concurrency.DeadLetters()),
	"MaxAttempts": fixed(concurrency.MaxAttempts(1)),
	"MaxInFlight": fixed(concurrency.MaxInFlight(1)),
	"Backoff":     fixed(concurrency.Backoff(time.Hour, time.Hour)),
	"WallClock":   fixed(concurrency.WallClock(func() time.Time { return time.Now().AddDate(50, 0, 0) })),

	"CancelRunning": fixed(concurrency.CancelRunning()),
	"CancelUpTo":    fixed(concurrency.CancelUpTo(1)),
	"NamePrefix":    fixed(concurrency.NamePrefix("other")),

	"Concurrency": fixed(concurrency.Concurrency(2)),
	"Timeout":     fixed(concurrency.Timeout(time.Second)),
	"Grace":       fixed(concurrency.Grace(time.Second)),
	"OnError": derived(func(s *optionScene) concurrency.WorkOption {
		return concurrency.OnError(func(concurrency.Message, error) { s.note("error") })
	}),

	"Priority":  fixed(concurrency.Priority(1)),
	"PushDelay": fixed(concurrency.PushDelay(time.Hour)),
	"PushAt": derived(func(s *optionScene) concurrency.PushOption {
		return concurrency.PushAt(client.TimeOf(s.firstRevision).Add(time.Hour))
	}),
}

func requestedProgress() *client.ProgressRequester {
	var p client.ProgressRequester
	p.UpTo(1)
	return &p
}

// harmlessOptions are accepted without changing the result, because the result keeps their promise anyway.
var harmlessOptions = map[string]string{
	"Internal.OnePerDirectory":     "only List and the Consul gateway pass it; see TestDirectoryBehindLockDelay",
	"Internal.Unplaced":            "only package concurrency passes it, in transactions; see TestTxnPushOrder",
	"AllowReserved":                "only kvd's own writers pass it; see TestWritesRejectReservedKeys",
	"Unbatched":                    "only the gateways pass it, and it changes no result",
	"NoCopy":                       "it only saves allocations",
	"Tx.Put, WithPrev":             "the call has no result",
	"Client.Get, Instant":          "the result has no revision",
	"Client.GetMany, Instant":      "its revision always has that property",
	"Client.Get, Snapshot":         "one key is read as cheaply at the present",
	"Client.GetWithInfo, Snapshot": "one key is read as cheaply at the present",
	"Client.Count, Reverse":        "a count has no order",
	"Client.Count, KeysOnly":       "a count has no values",
	"Readable.Count, Reverse":      "a count has no order",
	"Readable.Count, KeysOnly":     "a count has no values",
	"Readable.FirstKey, KeysOnly":  "it returns no value",
	"Readable.FirstKey, Limit":     "it returns one key",
}

// TestEveryOptionCounts: each option of each call changes the outcome, if only into an error.
func TestEveryOptionCounts(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 2}, func(t *testing.T, c *sim.Cluster) {
		scenes := newOptionScenes(t, c)
		for _, callName := range slices.Sorted(maps.Keys(optionCalls)) {
			call := optionCalls[callName]
			if first, second := scenes.outcome(call, nil, nil), scenes.outcome(call, nil, nil); first != second || strings.Contains(first, "invalid") {
				t.Errorf("%s: without options, got the outcomes %q and %q, want the same valid one", callName, first, second)
			}

			for _, name := range slices.Sorted(maps.Keys(options)) {
				o := options[name]
				if !call.admits(scenes.sample(name)) {
					continue
				}
				with, without := scenes.outcome(call, o.prepare, o.value), scenes.outcome(call, o.prepare, nil)
				reason := harmlessOptions[callName+", "+name]
				if with == without && reason == "" {
					t.Errorf("%s ignores %s: got %q", callName, name, with)
				}
				if with != without && reason != "" {
					t.Errorf("%s, %s: got %q, want %q, because %s", callName, name, with, without, reason)
				}
			}
		}
	})
}

// TestContradictoryOptions: a call fails if it could honor only one of two options.
func TestContradictoryOptions(t *testing.T) {
	runWithOneClient(t, func(t *testing.T, _ *sim.Cluster, cl *client.Client) {
		ctx := t.Context()
		putRevision(t, cl, "a")
		old := client.AtRevision(putRevision(t, cl, "b"))
		newer := client.AtRevision(putRevision(t, cl, "c"))
		next := client.PageToken(must(cl.RangePage(ctx, old, client.Limit(1))).NextToken)
		if _, err := cl.RangePage(ctx, old, next); err != nil {
			t.Errorf("a token with its own revision: got %v, want a page", err)
		}

		for name, err := range map[string]error{
			"PageToken, AtRevision": errorOf(cl.RangePage(ctx, newer, next)),
			"Snapshot, AtRevision":  errorOf(cl.RangePage(ctx, client.Snapshot(), old)),
			"Snapshot, Stale":       errorOf(cl.GetMany(ctx, []string{"a"}, client.Snapshot(), client.Stale())),
			"Instant, AtRevision":   errorOf(cl.GetWithInfo(ctx, "a", client.Instant(), old)),
			"Instant, Stale":        errorOf(cl.GetWithInfo(ctx, "a", client.Instant(), client.Stale())),
			"Count, Limit":          errorOf(cl.Count(ctx, client.Limit(1))),
			"Count, PageToken":      errorOf(cl.Count(ctx, next)),
		} {
			if !errors.Is(err, client.ErrInvalid) {
				t.Errorf("%s: got %v, want ErrInvalid", name, err)
			}
		}
	})
}

// TestLeaseWithManyKeys: the state of a lease says if its keys are truncated.
func TestLeaseWithManyKeys(t *testing.T) {
	runWithOneClient(t, func(t *testing.T, _ *sim.Cluster, cl *client.Client) {
		lease := must(cl.Grant(t.Context(), time.Hour))
		for batch := range 11 { // 4 MiB hold about 1,000 of these keys
			var ops []client.Op
			for i := range 100 {
				ops = append(ops, client.OpPut(fmt.Sprintf("{tag}%04000d", batch*100+i), nil, client.WithLease(lease)))
			}
			must(cl.Txn(t.Context(), client.Txn{Then: ops}))

			info := must(cl.LeaseState(t.Context(), lease))
			if want := batch == 10; info.MoreKeys != want {
				t.Errorf("got MoreKeys %v with %d of %d keys, want %v", info.MoreKeys, len(info.Keys), 100*(batch+1), want)
			}
		}
	})
}

// TestLockWithManyHolders: the state of a lock counts the holders that it cannot list.
func TestLockWithManyHolders(t *testing.T) {
	runWithOneClient(t, func(t *testing.T, _ *sim.Cluster, cl *client.Client) {
		const holders = 70 // 4 MiB hold 63 of these values
		for range holders {
			must(cl.AcquireLock(t.Context(), "lock", client.LockRequest{TTL: time.Hour, Shared: true, Value: make([]byte, 64<<10)}))
		}
		if state := must(cl.LockState(t.Context(), "lock")); state.Holding != holders || len(state.Queue) == holders {
			t.Errorf("got %d of %d holders, want a part of %d", len(state.Queue), state.Holding, holders)
		}
	})
}

// TestEveryOptionIsListed: the tables have each option of the packages client and concurrency, and each call that takes options.
func TestEveryOptionIsListed(t *testing.T) {
	isOption := func(f *ast.Field) bool { return strings.HasSuffix(types.ExprString(f.Type), "Option") }
	found := 0
	for name, fn := range exportedFuncs() {
		if strings.Contains(fn.Doc.Text(), "Deprecated:") {
			continue
		}

		_, isListed := options[name]
		if fn.Type.Results != nil && isOption(fn.Type.Results.List[0]) && !isListed && harmlessOptions[name] == "" {
			t.Errorf("add the option %s to options", name)
		}
		if slices.ContainsFunc(fn.Type.Params.List, isOption) && ast.IsExported(name) {
			found++
			if _, ok := optionCalls[name]; !ok {
				t.Errorf("add the call %s to optionCalls", name)
			}
		}
	}
	if found != len(optionCalls) {
		t.Errorf("found %d calls with options, want the %d of optionCalls", found, len(optionCalls))
	}
}

// exportedFuncs returns the functions and methods of the packages client and concurrency, by names such as "Client.Put".
func exportedFuncs() map[string]*ast.FuncDecl {
	funcs := make(map[string]*ast.FuncDecl)
	for _, path := range slices.Concat(must(filepath.Glob("../../../client/*.go")), must(filepath.Glob("../../../client/concurrency/*.go"))) {
		for _, decl := range must(parser.ParseFile(token.NewFileSet(), path, nil, parser.ParseComments)).Decls {
			fn, ok := decl.(*ast.FuncDecl)
			if !ok || !fn.Name.IsExported() || strings.HasSuffix(path, "_test.go") {
				continue
			}
			name := fn.Name.Name
			if fn.Recv != nil {
				name = strings.TrimPrefix(types.ExprString(fn.Recv.List[0].Type), "*") + "." + name
			}
			funcs[name] = fn
		}
	}
	return funcs
}
