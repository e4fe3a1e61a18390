package sim

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"reflect"
	"slices"
	"testing"
	"time"

	"github.com/go-zookeeper/zk"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/admission"
	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/test/harness/pressure"
)

// limitLab is a cluster with one data shard, in which a test makes requests wait at one limit.
type limitLab struct {
	t *testing.T
	*Cluster
	app    *client.Client // sends unary requests, so that each operation waits on its own
	traces traceLog
}

// limitScenario makes requests wait at a limit.
type limitScenario struct {
	config Config
	run    func(*limitLab)
	// phase is where the traces of limitLab.app show the wait. It is empty if the requests have no traces.
	phase string
}

const limitDelay = 100 * time.Millisecond

var (
	oneNode      = Config{Nodes: 1}
	slowSyncNode = Config{Nodes: 1, SyncDelay: limitDelay, Consul: true}
	distantNodes = Config{Latency: limitDelay / 4, Etcd: true}
)

var limitScenarios = [admission.Limits]limitScenario{
	admission.HTTPRequests:    {slowSyncNode, func(l *limitLab) { l.floodHTTP(HTTPPort + "/v1/keys/") }, ""},
	admission.ConsulRequests:  {slowSyncNode, func(l *limitLab) { l.floodHTTP(ConsulPort + "/v1/kv/") }, ""},
	admission.EtcdReads:       {distantNodes, (*limitLab).floodEtcdReads, ""},
	admission.EtcdRenewals:    {distantNodes, (*limitLab).floodEtcdRenewals, ""},
	admission.ZooKeeperWrites: {Config{Nodes: 1, ZooKeeper: true}, (*limitLab).floodZooKeeper, ""},
	admission.MessageWindow:   {slowSyncNode, (*limitLab).floodStream, ""},
	admission.RequestMemory:   {oneNode, func(l *limitLab) { l.exhaust(memory.Requests) }, "admission"},
	admission.ResponseMemory:  {oneNode, func(l *limitLab) { l.exhaust(memory.Responses) }, "admission"},
	admission.QuorumChecks:    {distantNodes, (*limitLab).spreadGets, "admission"},
	admission.RangeReads:      {oneNode, (*limitLab).floodDigests, ""},
	admission.LongReads:       {oneNode, (*limitLab).floodDigests, ""},
	admission.FileReads:       {oneNode, (*limitLab).getFromBusyDisk, "admission"},
	admission.ReadLatches:     {oneNode, (*limitLab).latchAfterTimeSlice, ""},
	admission.Latches:         {oneNode, (*limitLab).putLatchedKey, "turn"},
	admission.LargeWrites:     {slowSyncNode, func(l *limitLab) { l.putConcurrently(16, 1<<20) }, "admission"},
	admission.LargeDeletes:    {Config{Nodes: 1, Etcd: true, ShrinkLimits: 2}, (*limitLab).deleteRanges, ""},
	admission.EntriesInFlight: {slowSyncNode, func(l *limitLab) { l.putConcurrently(8, 300<<10) }, "queue"},
	admission.Memtables: {
		Config{Nodes: 1, ConfigureNode: func(cfg *server.Config) { cfg.UncheckpointedBytes = 4 << 20 }},
		(*limitLab).putDuringCheckpoint, "admission",
	},
}

// TestEveryLimitReports: a wait at any limit appears under its name in the histogram, and in the traces of the waiting requests.
func TestEveryLimitReports(t *testing.T) {
	for limit := range admission.Limits {
		t.Run(limit.String(), func(t *testing.T) {
			scenario := limitScenarios[limit]
			if scenario.run == nil {
				t.Fatal("the limit has no scenario")
			}
			scenario.config.Shards = 1
			withReadyCluster(t, scenario.config, func(t *testing.T, c *Cluster) {
				l := &limitLab{t: t, Cluster: c}
				l.app = l.traces.connect(t, c, "app", client.Config{Unary: true})
				_, before := c.admissionWaits(limit.String())
				scenario.run(l)
				if _, after := c.admissionWaits(limit.String()); after-before < limitDelay/10 {
					t.Errorf("the histogram has %v of waits, want at least %v", after-before, limitDelay/10)
				}

				label := limit.String()
				if limit.HasOwnPhase() {
					label = ""
				}
				traces := l.traces.take()
				showsWait := func(trace client.Trace) bool { return timeIn(trace, scenario.phase, label) >= limitDelay/100 }
				if scenario.phase != "" && !slices.ContainsFunc(traces, showsWait) {
					t.Errorf("no trace shows the wait as %s: %+v", scenario.phase, traces)
				}
			})
		})
	}
}

// TestGatewayWaitIsLogged: a request that waits at a gateway for longer than SlowCall is logged, although it has no trace.
func TestGatewayWaitIsLogged(t *testing.T) {
	withReadyCluster(t, Config{Nodes: 1, Shards: 1, SyncDelay: limitDelay, SlowCall: limitDelay / 2}, func(t *testing.T, c *Cluster) {
		l := &limitLab{t: t, Cluster: c}
		l.floodHTTP(HTTPPort + "/v1/keys/")
		c.wantLogLine("n1", "slow admission", " limit=http_requests ")
	})
}

func (l *limitLab) floodHTTP(portAndPath string) {
	inParallel(l.t, 260, func(i int) error {
		requestPort(l.t, l.Cluster, http.MethodPut, fmt.Sprint("n1:", portAndPath, i), "v")
		return nil
	})
}

func (l *limitLab) floodEtcdReads() {
	etcd := l.ConnectEtcd("etcd-app")[0]
	inParallel(l.t, 300, func(int) error {
		_, err := etcd.KV.Range(l.t.Context(), &etcdpb.RangeRequest{Key: []byte("k")})
		return err
	})
}

func (l *limitLab) floodEtcdRenewals() {
	const renewals = 100
	etcd := l.ConnectEtcd("etcd-app")[0]
	lease, err := etcd.Lease.LeaseGrant(l.t.Context(), &etcdpb.LeaseGrantRequest{TTL: 60})
	noError(l.t, err)
	stream, err := etcd.Lease.LeaseKeepAlive(l.t.Context())
	noError(l.t, err)
	for range renewals {
		noError(l.t, stream.Send(&etcdpb.LeaseKeepAliveRequest{ID: lease.ID}))
	}
	for range renewals {
		_, err := stream.Recv()
		noError(l.t, err)
	}
}

// floodZooKeeper sends 11,000 writes while the first batch is being committed.
func (l *limitLab) floodZooKeeper() {
	host := latencyZooKeeperHost("n1:" + ZooKeeperPort)
	dial := func(_, addr string, _ time.Duration) (net.Conn, error) {
		return l.Net.Host("zk").Dial(l.t.Context(), addr)
	}
	conns := make([]*zk.Conn, 11)
	for i := range conns {
		conn, events, err := zk.Connect([]string{string(host)}, 30*time.Second, zk.WithHostProvider(host), zk.WithLogger(host), zk.WithDialer(dial))
		noError(l.t, err)
		defer conn.Close()
		for event := range events {
			if event.State == zk.StateHasSession {
				break
			}
		}
		conns[i] = conn
	}
	_, err := conns[0].Create("/k", nil, 0, zk.WorldACL(zk.PermAll))
	noError(l.t, err)

	l.Disk("n1").SetSyncDelay(limitDelay)
	inParallel(l.t, 1000*len(conns), func(i int) error {
		_, err := conns[i%len(conns)].Set("/k", nil, -1)
		return err
	})
}

func (l *limitLab) floodStream() {
	stream, err := l.KV("n1").Batch(l.t.Context())
	noError(l.t, err)
	var messages []*kvdpb.BatchRequest
	for id := range uint64(400) {
		messages = append(messages, putMessage(id+1, 1))
	}
	if took := exchangeMessages(l.t, stream, messages...)[400]; took.Limit != "message_window" {
		l.t.Errorf("the last message took %v, want a wait for the message window", took)
	}
}

// exhaust takes the memory of a class for a while, and meanwhile writes and reads a large value.
func (l *limitLab) exhaust(class memory.Class) {
	time.AfterFunc(limitDelay, pressure.Exhaust(l.t, l.Node("n1").Memory(), class))
	l.putConcurrently(1, 100<<10)
	_, err := l.app.Get(l.t.Context(), "k0")
	noError(l.t, err)
}

func (l *limitLab) putConcurrently(puts, valueBytes int) {
	inParallel(l.t, puts, func(i int) error {
		_, err := l.app.Put(l.t.Context(), fmt.Sprint("k", i), make([]byte, valueBytes))
		return err
	})
}

// spreadGets sends gets so close together that each would need a quorum check of its own.
func (l *limitLab) spreadGets() {
	inParallel(l.t, 50, func(i int) error {
		time.Sleep(time.Duration(i) * time.Millisecond)
		_, err := l.app.GetWithInfo(l.t.Context(), "k")
		return err
	})
}

func (l *limitLab) replica() *shard.Replica {
	r, _ := shardNodeOf(l.Node("n1")).Replica(1)
	return r
}

// storeSemaphore returns a channel of the node's store.MemoryBudget. Files take no virtual time, so tests have to occupy it.
func (l *limitLab) storeSemaphore(field string) chan struct{} {
	budget := reflect.ValueOf(l.replica().Store()).Elem().FieldByName("config").FieldByName("Budget").Elem()
	return *(*chan struct{})(budget.FieldByName(field).Addr().UnsafePointer())
}

// occupyDisk writes a key to the data file, and then keeps reads from that file waiting for a while.
func (l *limitLab) occupyDisk() {
	l.putConcurrently(1, 1)
	noError(l.t, l.replica().Store().Checkpoint(l.t.Context()))

	slots := l.storeSemaphore("readSlots")
	for range cap(slots) {
		slots <- struct{}{}
	}
	time.AfterFunc(limitDelay, func() {
		for range cap(slots) {
			<-slots
		}
	})
}

func (l *limitLab) getFromBusyDisk() {
	l.occupyDisk()
	_, err := l.app.Get(l.t.Context(), "k0")
	noError(l.t, err)
}

func (l *limitLab) floodDigests() {
	l.occupyDisk()
	cluster := kvdpb.NewClusterClient(l.Conn("n1"))
	req := &kvdpb.DigestRequest{Shard: 1, Revision: l.replica().Store().Revision()}
	inParallel(l.t, 70, func(int) error {
		_, err := cluster.Digest(l.t.Context(), req)
		return err
	})
}

// latchAfterTimeSlice requests a read latch while the shard pauses after an earlier one.
func (l *limitLab) latchAfterTimeSlice() {
	for id := range uint64(2) {
		_, err := l.KV("n1").Hold(l.t.Context(), &kvdpb.HoldRequest{
			Header:  &kvdpb.Header{Shard: 1},
			Hold:    id + 1,
			Keys:    [][]byte{[]byte("k")},
			Patient: true,
			ForMs:   250,
		})
		noError(l.t, err)
		time.Sleep(260 * time.Millisecond)
	}
}

func (l *limitLab) putLatchedKey() {
	latch, _, err := l.app.Internal().LatchKeys(l.t.Context(), limitDelay, "k0")
	noError(l.t, err)
	time.AfterFunc(limitDelay, func() { _ = l.app.Internal().ReleaseLatch(context.Background(), latch) })
	l.putConcurrently(1, 1)
}

// deleteRanges deletes two etcd ranges that count as large, because the limits are shrunk.
func (l *limitLab) deleteRanges() {
	etcd := l.ConnectEtcd("etcd-app")[0]
	inParallel(l.t, 8, func(i int) error {
		_, err := etcd.KV.Put(l.t.Context(), &etcdpb.PutRequest{Key: fmt.Append(nil, i%2, "/", i)})
		return err
	})

	l.delayCheckpoints()
	for _, dir := range []string{"0", "1"} {
		_, err := etcd.KV.DeleteRange(l.t.Context(), &etcdpb.DeleteRangeRequest{Key: []byte(dir + "/"), RangeEnd: []byte(dir + "0")})
		noError(l.t, err)
	}
}

// delayCheckpoints keeps checkpoints from starting for a while.
func (l *limitLab) delayCheckpoints() {
	token := l.storeSemaphore("checkpointToken")
	<-token
	time.AfterFunc(limitDelay, func() { token <- struct{}{} })
}

// putDuringCheckpoint fills the memtables while no checkpoint can start.
func (l *limitLab) putDuringCheckpoint() {
	l.delayCheckpoints()
	time.AfterFunc(limitDelay/2, func() {
		nodes, err := l.app.Admin().Top(l.t.Context())
		if err != nil || len(nodes[0].UnderWay) != 1 || nodes[0].UnderWay[0].At != "admission" {
			l.t.Errorf("got %+v and error %v, want one request that waits for admission", nodes, err)
		}
	})
	for range 16 {
		l.putConcurrently(1, 1<<20)
	}
}
