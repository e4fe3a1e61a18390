package sim

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/mirror"
)

// runningMirror runs mirror.Follow, and records its reports.
type runningMirror struct {
	t              *testing.T
	source, target *client.Client
	options        mirror.Options
	stop           func()

	mu      sync.Mutex // guards the following
	reports []string
	err     error // result of mirror.Follow
}

func startMirror(t *testing.T, from, to *client.Client, o mirror.Options) *runningMirror {
	m := &runningMirror{t: t, source: from, target: to, options: o}
	m.options.SourceName, m.options.TargetName = "east", "west"
	m.options.Report = func(text string) {
		m.mu.Lock()
		defer m.mu.Unlock()
		m.reports = append(m.reports, text)
	}
	m.start()
	return m
}

func (m *runningMirror) start() {
	ctx, cancel := context.WithCancel(m.t.Context())
	var work sync.WaitGroup
	work.Go(func() {
		err := mirror.Follow(ctx, m.source, m.target, m.options)
		m.mu.Lock()
		defer m.mu.Unlock()
		m.err = err
	})
	m.stop = func() { cancel(); work.Wait() }
}

// reportsAndError returns all reports, and the error of a mirror that has ended.
func (m *runningMirror) reportsAndError() (string, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return strings.Join(m.reports, "\n"), m.err
}

// awaitCopied waits until the target has all changes up to a revision.
func (m *runningMirror) awaitCopied(revision uint64) mirror.Status {
	m.t.Helper()
	var last error
	for range 600 {
		st, err := mirror.ReadStatus(timeoutContext(m.t, recoverTimeout), m.target)
		if err == nil && st.Consistent && st.Revision >= revision {
			return st
		}
		last = err
		time.Sleep(time.Second)
	}
	reports, err := m.reportsAndError()
	m.t.Fatalf("the target does not have all changes up to %d: %v; the mirror reported %q and ended with %v", revision, last, reports, err)
	panic("unreachable")
}

// allKeys returns the keys of a cluster, except for the cursors, in which a mirror stores how far it has come.
func allKeys(t *testing.T, c *client.Client) map[string]string {
	t.Helper()
	keys := make(map[string]string)
	for kv, err := range c.Range(timeoutContext(t, recoverTimeout), client.IncludeReserved()) {
		if err != nil {
			t.Fatal(err)
		}
		if kv.Key != mirror.CursorKey && !strings.HasSuffix(kv.Key, "}amirror") {
			keys[kv.Key] = string(kv.Value)
		}
	}
	return keys
}

// compareKeys checks that two clusters have the same keys.
func compareKeys(t *testing.T, from, to *client.Client) {
	t.Helper()
	if want, got := allKeys(t, from), allKeys(t, to); !maps.Equal(want, got) {
		t.Errorf("the source has %.2000v\nthe target has %.2000v", want, got)
	}
}

func startTwoClusters(t *testing.T, nodes int) (east, west *Cluster) {
	t.Helper()
	for _, c := range []**Cluster{&east, &west} {
		*c = Start(t, Config{Nodes: nodes, Shards: 3})
		(*c).WaitReady(recoverTimeout, (*c).Names()...)
	}
	return east, west
}

// TestMirror copies the keys of a cluster to another one, and then its changes. These include keys of other APIs and
// keys with leases.
func TestMirror(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		east, west := startTwoClusters(t, 1)
		defer west.Close()
		defer east.Close()
		from, to := east.Connect("app", client.Config{}), west.Connect("app", client.Config{})

		for i := range 100 {
			put(t, from, fmt.Sprint("a", i), "old")
		}
		space, err := from.Admin().CreateKeyspace(timeoutContext(t, recoverTimeout), "k8s", 0)
		if err != nil {
			t.Fatal(err)
		}
		put(t, from, space.Tag+"kpod", "1")
		put(t, from, "{consul/dc1}kx", "1")
		put(t, to, "a1", "other")
		put(t, to, "a2", "old")
		put(t, to, "a3", "old")
		put(t, to, "old", "gone soon")
		last := put(t, from, "kvd/mine", "1")

		m := startMirror(t, east.Connect("mirror", client.Config{}), west.Connect("mirror", client.Config{}), mirror.Options{AllowReplace: true})
		defer func() { m.stop() }()
		m.awaitCopied(last)
		compareKeys(t, from, to)

		lease, err := from.Grant(timeoutContext(t, recoverTimeout), time.Minute)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := from.Put(timeoutContext(t, recoverTimeout), "leased", nil, client.WithLease(lease)); err != nil {
			t.Fatal(err)
		}
		if _, err := from.DeletePrefix(timeoutContext(t, recoverTimeout), "a5"); err != nil {
			t.Fatal(err)
		}
		put(t, from, space.Tag+"kpod", "2")
		put(t, from, "{consul/dc2}kx", "2") // a new datacenter
		txn := client.Txn{}
		for i := range client.MaxTxnOps { // leaves no operation for the cursor
			txn.Then = append(txn.Then, client.OpPut(fmt.Sprint("large", i), nil))
		}
		res, err := from.Txn(timeoutContext(t, recoverTimeout), txn)
		if err != nil {
			t.Fatal(err)
		}

		m.awaitCopied(res.Revision)
		compareKeys(t, from, to)
		time.Sleep(10 * time.Second)
		if st := m.awaitCopied(0); st.Behind > 3*time.Second {
			t.Errorf("an idle mirror is %v behind", st.Behind)
		}

		time.Sleep(2 * time.Minute) // the lease ends, and its key with it
		m.awaitCopied(put(t, from, "last", "1"))
		compareKeys(t, from, to)
		m.stop()
		if _, err := m.reportsAndError(); !errors.Is(err, context.Canceled) {
			t.Error(err)
		}
	})
}
