package sim

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/internal/mirror"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/proto/limits"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/replica"
	"github.com/kvd-io/kvd/test/harness/check"
	"github.com/kvd-io/kvd/test/harness/etcdclient"
)

const (
	etcdDirStart = "/buckets/photos/2026/holidays/originals/"
	etcdDirEnd   = "/buckets/photos/2026/holidays/originals0"
)

// etcdDir is a range of keys in the default etcd keyspace.
type etcdDir struct {
	t       *testing.T
	cluster *Cluster
	app     *client.Client
	etcd    *etcdclient.Conn
	shard   uint32
	prefix  string // of the stored keys
}

func withEtcdDir(t *testing.T, cfg Config, test func(t *testing.T, d *etcdDir)) {
	synctest.Test(t, func(t *testing.T) {
		cfg.Etcd = true
		c := Start(t, cfg)
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		app := c.Connect("app", client.Config{})
		m, err := app.Admin().ClusterMap(t.Context())
		noError(t, err)

		test(t, &etcdDir{
			t:       t,
			cluster: c,
			app:     app,
			etcd:    c.ConnectEtcd("etcd-app")[0],
			shard:   m.Spaces[0].Shard,
			prefix:  m.Spaces[0].Tag + "k" + etcdDirStart,
		})
	})
}

func largeDeleteKeys() int { return unlessShort(limits.MaxSpaceDeleteKeys, limits.MaxTxnKeys+1) }

func putNumberedKeys(t *testing.T, cl *client.Client, prefix string, keys, valueBytes int, opts ...client.PutOption) {
	t.Helper()
	opts = append(opts, client.AllowReserved())
	var txn client.Txn
	for i := range keys {
		txn.Then = append(txn.Then, client.OpPut(fmt.Sprintf("%s%06d", prefix, i), make([]byte, valueBytes), opts...))
		if len(txn.Then) == 1000 || i == keys-1 {
			_, err := cl.Txn(timeoutContext(t, recoverTimeout), txn)
			noError(t, err)
			txn.Then = nil
		}
	}
}

func (d *etcdDir) deleteRequest() *etcdpb.DeleteRangeRequest {
	return &etcdpb.DeleteRangeRequest{Key: []byte(etcdDirStart), RangeEnd: []byte(etcdDirEnd)}
}

// countAt returns the number of keys at a revision, where 0 means the present.
func (d *etcdDir) countAt(revision int64) int {
	d.t.Helper()
	req := &etcdpb.RangeRequest{Key: []byte(etcdDirStart), RangeEnd: []byte(etcdDirEnd), CountOnly: true, Revision: revision}
	resp, err := d.etcd.KV.Range(timeoutContext(d.t, recoverTimeout), req)
	noError(d.t, err)
	return int(resp.Count)
}

// deleteAll deletes the range, and checks that this took one revision.
func (d *etcdDir) deleteAll(minKeys int) *etcdpb.DeleteRangeResponse {
	d.t.Helper()
	resp, err := d.etcd.KV.DeleteRange(timeoutContext(d.t, recoverTimeout), d.deleteRequest())
	noError(d.t, err)
	if before := d.countAt(resp.Header.Revision - 1); before != int(resp.Deleted) || before < minKeys {
		d.t.Fatalf("deleted %d of %d keys, want all of at least %d", resp.Deleted, before, minKeys)
	}
	if left := d.countAt(resp.Header.Revision); left != 0 {
		d.t.Fatalf("%d keys are left, want none", left)
	}
	return resp
}

func (d *etcdDir) wantTooLarge(keys int) {
	d.t.Helper()
	_, err := d.etcd.KV.DeleteRange(timeoutContext(d.t, recoverTimeout), d.deleteRequest())
	if !strings.HasSuffix(fmt.Sprint(err), "etcdserver: request is too large") {
		d.t.Fatalf("the delete returned %v, want a rejection", err)
	}
	if left := d.countAt(0); left != keys {
		d.t.Fatalf("%d keys are left after a rejection, want %d", left, keys)
	}
}

// watchDeletes starts an etcd watch. wantEvents checks that its first response has all events of a delete.
func (d *etcdDir) watchDeletes(create *etcdpb.WatchCreateRequest) (wantEvents func(*etcdpb.DeleteRangeResponse)) {
	t := d.t
	create.Key = []byte(etcdDirStart)
	create.RangeEnd = []byte(etcdDirEnd)
	create.Filters = []etcdpb.WatchCreateRequest_FilterType{etcdpb.WatchCreateRequest_NOPUT}
	stream, err := d.etcd.Watch.Watch(timeoutContext(t, 10*time.Minute))
	noError(t, err)
	noError(t, stream.Send(&etcdpb.WatchRequest{RequestUnion: &etcdpb.WatchRequest_CreateRequest{CreateRequest: create}}))
	_, err = stream.Recv()
	noError(t, err)

	return func(deleted *etcdpb.DeleteRangeResponse) {
		t.Helper()
		var events []*etcdpb.Event
		for more := true; more; {
			resp, err := stream.Recv()
			noError(t, err)
			events = append(events, resp.Events...)
			more = resp.Fragment && create.Fragment
		}
		if len(events) != int(deleted.Deleted) {
			t.Fatalf("the watch %v got %d events, want %d", create, len(events), deleted.Deleted)
		}

		for i, e := range events {
			switch {
			case e.Kv.ModRevision != deleted.Header.Revision:
				t.Fatalf("got the event %v, want revision %d", e, deleted.Header.Revision)
			case i > 0 && string(e.Kv.Key) <= string(events[i-1].Kv.Key):
				t.Fatalf("got the event %v after %v", e, events[i-1])
			case create.PrevKv != (len(e.PrevKv.GetValue()) > 0):
				t.Fatalf("got the event %v, want a previous value: %t", e, create.PrevKv)
			}
		}
	}
}

// TestLargeDeleteEvents: all kinds of watches get all events of a large delete together, live and from the data file.
func TestLargeDeleteEvents(t *testing.T) {
	withEtcdDir(t, Config{Nodes: 1}, func(t *testing.T, d *etcdDir) {
		keys := largeDeleteKeys()
		putNumberedKeys(t, d.app, d.prefix, keys, 450) // more than a native watch sends as previous values
		watchAll := func(from int64) (watches []func(*etcdpb.DeleteRangeResponse)) {
			for i := range 4 {
				watches = append(watches, d.watchDeletes(&etcdpb.WatchCreateRequest{StartRevision: from, PrevKv: i < 2, Fragment: i%2 == 0}))
			}
			return watches
		}

		live := watchAll(0)
		time.Sleep(time.Second)
		deleted := d.deleteAll(keys)
		for _, wantEvents := range live {
			wantEvents(deleted)
		}
		time.Sleep(30 * time.Second)
		for _, wantEvents := range watchAll(deleted.Header.Revision) {
			wantEvents(deleted)
		}

		from := client.FromRevision(uint64(deleted.Header.Revision))
		for update, err := range d.app.Watch(timeoutContext(t, recoverTimeout), from, client.IncludeReserved(), client.WithPrev(), client.Buffer(1<<20)) {
			noError(t, err)
			if len(update.Events) != keys {
				t.Errorf("a native watch got %d events, want %d", len(update.Events), keys)
			}
			break
		}
	})
}

// TestLargeDeleteInTxn: a large delete can be conditional and return its keys, and it detaches them from their lease.
func TestLargeDeleteInTxn(t *testing.T) {
	withEtcdDir(t, Config{Nodes: 1}, func(t *testing.T, d *etcdDir) {
		keys := largeDeleteKeys()
		lease, err := d.app.Grant(t.Context(), time.Hour)
		noError(t, err)
		putNumberedKeys(t, d.app, d.prefix, keys, 1, client.WithLease(lease))

		del := d.deleteRequest()
		del.PrevKv = true
		resp, err := d.etcd.KV.Txn(timeoutContext(t, recoverTimeout), &etcdpb.TxnRequest{
			Compare: []*etcdpb.Compare{{Key: []byte("done"), Target: etcdpb.Compare_VERSION}},
			Success: []*etcdpb.RequestOp{
				{Request: &etcdpb.RequestOp_RequestDeleteRange{RequestDeleteRange: del}},
				{Request: &etcdpb.RequestOp_RequestPut{RequestPut: &etcdpb.PutRequest{Key: []byte("done")}}},
			},
		})
		noError(t, err)
		if got := len(resp.Responses[0].GetResponseDeleteRange().PrevKvs); got != keys {
			t.Errorf("got %d previous keys, want %d", got, keys)
		}

		putNumberedKeys(t, d.app, d.prefix, 10, 1)
		noError(t, d.app.Revoke(t.Context(), lease))
		if got := d.countAt(0); got != 10 {
			t.Errorf("%d keys are left after the old lease was revoked, want the 10 new ones", got)
		}
	})
}

// TestLargeDeleteNeedsKeyspace: a large delete is rejected outside of a keyspace.
func TestLargeDeleteNeedsKeyspace(t *testing.T) {
	withEtcdDir(t, Config{Nodes: 1}, func(t *testing.T, d *etcdDir) {
		const keys = limits.MaxTxnKeys + 1
		putNumberedKeys(t, d.app, "{native}/", keys, 1)
		_, err := d.app.Txn(t.Context(), client.Txn{Then: []client.Op{client.OpDeleteRange(client.Prefix("{native}/"))}})
		if !errors.Is(err, client.ErrTooManyKeys) {
			t.Errorf("a delete of native keys returned %v, want ErrTooManyKeys", err)
		}
	})
}

// TestLargeDeleteLimits: beyond any limit, a delete is rejected and deletes nothing.
func TestLargeDeleteLimits(t *testing.T) {
	cases := []struct {
		name                string
		keys, keyBytes      int
		uncheckpointedBytes int64 // 0: the default
	}{
		{"memory", 3 * limits.MaxTxnKeys / 2, 200, 8 << 20},
		{"keys", limits.MaxSpaceDeleteKeys + 1, 0, 0},
		{"key bytes", limits.MaxSpaceDeleteKeyBytes / 2000, 2000, 0},
	}
	for _, tc := range unlessShort(cases, cases[:1]) {
		t.Run(tc.name, func(t *testing.T) {
			cfg := Config{Nodes: 1, ConfigureNode: func(cfg *server.Config) { cfg.UncheckpointedBytes = tc.uncheckpointedBytes }}
			withEtcdDir(t, cfg, func(t *testing.T, d *etcdDir) {
				putNumberedKeys(t, d.app, d.prefix+strings.Repeat("x", tc.keyBytes), tc.keys, 1)
				d.wantTooLarge(tc.keys)
			})
		})
	}
}

// TestLargeDeleteIsCopied: a continuous backup and a mirror follow a large delete.
func TestLargeDeleteIsCopied(t *testing.T) {
	store := archive.New(archive.FolderStore(t.TempDir()))
	withEtcdDir(t, Config{Nodes: 1}, func(t *testing.T, d *etcdDir) {
		standby := Start(t, Config{Nodes: 1})
		defer standby.Close()
		standby.WaitReady(recoverTimeout, standby.Names()...)
		putNumberedKeys(t, d.app, d.prefix, largeDeleteKeys(), 1)
		filled := put(t, d.app, "other", "1")
		base := backUp(t, d.app, store)

		m := startMirror(t, d.cluster.Connect("mirror", client.Config{}), standby.Connect("mirror", client.Config{}), mirror.Options{})
		defer m.stop()
		f := startArchiveFollower(t, d.cluster.Connect("follower", client.Config{}), store)
		defer f.stop()
		m.awaitCopied(filled)

		revision := uint64(d.deleteAll(largeDeleteKeys()).Header.Revision)
		m.awaitCopied(revision)
		compareKeys(t, d.app, m.target)
		f.awaitStored(revision)
		checkArchiveAtRevision(t, d.app, store, base.Cluster, revision)
	})
}

// startWriter adds up to count keys to the range, one at a time. stop returns their revisions.
func (d *etcdDir) startWriter(count int) (stop func() []uint64) {
	ctx, cancel := context.WithCancel(d.t.Context())
	var revisions []uint64
	var writing sync.WaitGroup
	writing.Go(func() {
		for i := 0; i < count && notify.Pause(ctx, time.Millisecond) == nil; i++ {
			res, err := d.app.Put(timeoutContext(d.t, recoverTimeout), fmt.Sprint(d.prefix, "new", i), []byte("v"), client.AllowReserved())
			if err != nil {
				d.t.Errorf("concurrent put: %v", err)
				return
			}
			revisions = append(revisions, res.Revision)
		}
	})
	return func() []uint64 {
		cancel()
		writing.Wait()
		return revisions
	}
}

// deleteDuring deletes the range among concurrent writes, between begin and end. Exactly the later writes must remain.
func (d *etcdDir) deleteDuring(begin, end func()) {
	const writes = 100
	keys := min(largeDeleteKeys(), limits.MaxSpaceDeleteKeys-writes)
	putNumberedKeys(d.t, d.app, d.prefix, keys, 1)
	wantEvents := d.watchDeletes(new(etcdpb.WatchCreateRequest))

	begin()
	stopWriter := d.startWriter(writes)
	defer stopWriter()
	deleted := d.deleteAll(keys)
	end()

	later := 0
	for _, revision := range stopWriter() {
		if revision > uint64(deleted.Header.Revision) {
			later++
		}
	}
	if left := d.countAt(0); left != later {
		d.t.Errorf("%d keys are left, want the %d that were written after the delete", left, later)
	}
	wantEvents(deleted)
	d.watchDeletes(&etcdpb.WatchCreateRequest{StartRevision: deleted.Header.Revision})(deleted)
	noError(d.t, check.Replicas(timeoutContext(d.t, recoverTimeout), d.app))
}

// TestLargeDeleteDuringMove: the new owner of a keyspace gets a large delete that happens during the copy.
func TestLargeDeleteDuringMove(t *testing.T) {
	var onCopied func()
	cfg := Config{Nodes: 1, Latency: time.Millisecond, OnTxnStep: func(_ string, step shard.TxnStep) {
		if step == replica.StepCopied {
			onCopied()
		}
	}}
	withEtcdDir(t, cfg, func(t *testing.T, d *etcdDir) {
		copying, markCopying := context.WithCancel(t.Context())
		resumed, resume := context.WithCancel(t.Context())
		defer resume()
		onCopied = func() {
			markCopying()
			<-resumed.Done()
		}

		d.deleteDuring(func() {
			_, _, err := d.app.Admin().Reshard(t.Context(), client.ShardChange{Remove: []uint32{d.shard}}, false)
			noError(t, err)
			<-copying.Done()
		}, func() {
			resume()
			noError(t, check.AwaitShards(timeoutContext(t, 4*time.Minute), d.app, 3-d.shard))
		})
	})
}

// TestLargeDeleteDuringFailover: a large delete is executed once if its leader is lost before or after the commit, and never
// responds.
func TestLargeDeleteDuringFailover(t *testing.T) {
	const latency = 10 * time.Millisecond
	delays := []time.Duration{10 * latency, 0}
	for _, delay := range unlessShort(delays, delays[:1]) {
		t.Run(fmt.Sprint("after ", delay), func(t *testing.T) {
			dir := t.TempDir()
			withEtcdDir(t, Config{Shards: 1, Latency: latency, Dir: dir}, func(t *testing.T, d *etcdDir) {
				c := d.cluster
				time.Sleep(30 * time.Second) // leadership settles
				leader := c.leaderOfShard(int(d.shard))
				followers := c.NamesExcept(leader)
				gateway := followers[0]
				d.etcd = c.ConnectEtcd("other-app")[slices.Index(c.Names(), gateway)]

				isolateLeader := func() {
					ctx := timeoutContext(t, recoverTimeout)
					for notify.Pause(ctx, time.Millisecond) == nil {
						log, _ := os.ReadFile(filepath.Join(dir, leader+".log"))
						if strings.Contains(string(log), "deleting a large range") {
							c.Net.Partition([]string{leader}, []string{gateway})
							time.Sleep(delay)
							c.Net.Partition([]string{leader}, followers)
							return
						}
					}
					t.Errorf("%s did not begin a large delete", leader)
				}

				var fault sync.WaitGroup
				defer fault.Wait()
				d.deleteDuring(func() { fault.Go(isolateLeader) }, func() {
					fault.Wait()
					c.Crash(leader)
					c.Net.Heal()
					c.StartNode(leader)
					c.WaitReady(recoverTimeout, c.Names()...)
				})
			})
		})
	}
}

// TestPrevValuesOnSmallNode: as in earlier releases, an etcd watch gets 64 MiB of previous values for an ordinary delete, however
// small the node is.
func TestPrevValuesOnSmallNode(t *testing.T) {
	cfg := Config{Nodes: 1, ConfigureNode: func(cfg *server.Config) { cfg.MaxMemory = 256 << 20 }}
	withEtcdDir(t, cfg, func(t *testing.T, d *etcdDir) {
		const keys = 10_000
		putNumberedKeys(t, d.app, d.prefix, keys, 7000)
		deleted := d.deleteAll(keys)
		d.watchDeletes(&etcdpb.WatchCreateRequest{StartRevision: deleted.Header.Revision, PrevKv: true, Fragment: true})(deleted)
	})
}

// TestLargeDeleteEmptiesCache: a Cache follows a large delete.
func TestLargeDeleteEmptiesCache(t *testing.T) {
	withEtcdDir(t, Config{Nodes: 1}, func(t *testing.T, d *etcdDir) {
		putNumberedKeys(t, d.app, d.prefix, largeDeleteKeys(), 1)
		cache, err := d.app.NewCache(t.Context(), d.prefix)
		noError(t, err)
		defer cache.Close()

		d.deleteAll(largeDeleteKeys())
		put(t, d.app, d.prefix+"new", "1")
		noError(t, cache.Sync(timeoutContext(t, recoverTimeout)))
		if got := cache.Len(); got != 1 {
			t.Errorf("the cache has %d keys, want only the new one", got)
		}
	})
}
