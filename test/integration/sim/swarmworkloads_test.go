package sim

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/test/harness/check"
	"github.com/kvd-io/kvd/test/harness/history"
	"github.com/kvd-io/kvd/test/harness/workload"
)

const (
	registerClients = 6
	// clientsPerWorkload is the number of clients of every other workload.
	clientsPerWorkload = 2
	// maxBackups is about how many backups a run takes. Each is compared with all earlier ones.
	maxBackups = 60

	denseKeys    = "dense-keys"
	denseHolder  = "dense-holder"
	denseClients = 4
	blindBursts  = "blind-bursts"
)

// sharedWorkloads are the workloads that other features refer to. They exist even if the run does not start them.
type sharedWorkloads struct {
	registers *workload.Registers
	lists     *workload.Lists
	bank      *workload.Bank
	rooms     *workload.Rooms
	owners    *workload.Owners
	dense     *workload.Dense
}

func (w *sharedWorkloads) init(s *swarm) {
	pause := s.paced(2 * time.Second)
	w.registers = &workload.Registers{
		Recorder:      &s.recorder,
		TagsPerEpoch:  3,
		EpochLength:   20 * time.Second,
		BurstLength:   150 * time.Millisecond,
		BurstInterval: 3 * time.Second,
		CallTimeout:   s.callTimeout(),
	}
	w.lists = &workload.Lists{Recorder: &s.recorder, ListsPerEpoch: 4, EpochLength: time.Minute, Pause: pause, CallTimeout: s.callTimeout()}
	w.bank = &workload.Bank{Recorder: &s.recorder, Accounts: 6, Pause: pause, CallTimeout: s.callTimeout()}
	w.rooms = &workload.Rooms{Recorder: &s.recorder, Rooms: 3, Pause: pause, CallTimeout: s.callTimeout()}
	w.dense = &workload.Dense{
		Recorder:    &s.recorder,
		Reached:     s.reached,
		Pause:       s.scaled(time.Duration(oneOf(s.random(denseKeys), 100, 100, 100, 100, 300, 1000)) * time.Millisecond),
		TTL:         s.scaled(time.Second).Round(time.Second),
		CallTimeout: s.longCallTimeout(),
	}
	w.owners = &workload.Owners{
		Recorder:    &s.recorder,
		Identities:  &s.identities,
		Reached:     s.reached,
		Wake:        &s.wake,
		Pause:       oneOf(s.random("owners"), 500*time.Millisecond, time.Second, 2*time.Second),
		CallTimeout: s.callTimeout(),
		SlotsMove:   s.movesSlots(),
		Quotas:      s.has("quotas"),
		LargeValues: s.has("small-pages"),
	}
}

var _ = registerFeatures(
	feature{name: "owners", percent: 450, paths: workload.OwnersPaths, start: startOwners},
	// The values of the owners are so large that two fill the first page of a range.
	feature{name: "small-pages", percent: 20, constant: true, needs: []string{"owners"}},
	// Its checker needs every version of the keys, and the outcome of every write.
	feature{
		name:    denseKeys,
		percent: 150,
		uses:    history.History | history.DiskSpace | history.Dedupe | history.LeaseMemory,
		paths:   []string{workload.PathLatchedSnapshot},
		start:   startDense,
	},
	feature{name: blindBursts, percent: 60, needs: []string{denseKeys}, uses: nearbyNodes, configure: useNearbyNodes, start: startBlindBursts},
	feature{name: "registers", percent: 35, start: startRegisters},
	feature{name: "lists", percent: 35, start: startLists},
	feature{name: "counters", percent: 30, start: startCounters},
	feature{name: "bank", percent: 25, start: startBank},
	feature{name: "rooms", percent: 30, start: func(s *swarm) { s.runContended("rooms", s.shared.rooms) }},
	feature{name: "pairs", percent: 30, start: startPairs},
	feature{name: "locks", percent: 25, start: startLocks},
	feature{name: "leases", percent: 25, start: startLeases},
	feature{name: "long-leases", percent: 70, uses: history.LeaseMemory, paths: workload.LongLeasesPaths, minLife: 75 * time.Second, start: startLongLeases},
	feature{name: "queues", percent: 25, start: startQueues},
	feature{name: "watches", percent: 20, constant: true, background: true, uses: smallKeyspace, start: startWatches},
	feature{name: "backups", percent: 25, uses: smallKeyspace, start: startBackups},
	feature{name: "etcd", percent: 30, configure: func(s *swarm) { s.config.Etcd = true }, start: startEtcd},
)

func (s *swarm) runContended(name string, work contendedWork) {
	s.runClients(name, clientsPerWorkload, work.Run)
	s.atEnd(cleanupPhase, work.Check)
}

// ownerCount is high enough for each fault to hit some request, or so low that shards are often idle.
func (s *swarm) ownerCount() int {
	if s.has("small-pages") {
		return 2 // their values are large
	}
	return oneOf(s.random("owner count"), 2, 8, max(3, 10/countWorkloads(s.features)))
}

func startOwners(s *swarm) {
	owners := s.shared.owners
	for i := range s.ownerCount() {
		token := s.tokenForPrefix(fmt.Sprint("owner", i), workload.OwnerPrefix(i))
		connect := func(host string) *client.Client {
			cfg := s.clientConfig(host)
			cfg.Token = token
			return s.cluster.Connect(host, cfg)
		}
		writer, reader := connect(fmt.Sprint("owner", i)), connect(fmt.Sprint("observer", i))
		s.clients.run(func(ctx context.Context) { owners.Run(ctx, writer, reader, i, s.random("owners", i)) })
	}
	s.atEnd(cleanupPhase, owners.Check)
	s.files["owners"] = owners
}

func startDense(s *swarm) {
	dense := s.shared.dense
	if s.isFaultless() {
		dense.OnCall = s.boundDenseCall
		dense.Pause = max(dense.Pause, s.denseQueueTime()) // latency has no bound on keys that are always latched
	}
	if err := dense.Start(s.deadline(recoverTimeout), s.admin); err != nil {
		s.t.Fatal(err)
	}

	var watchers routines
	watchers.begin(s.t.Context())
	for i := range workload.DenseWatchers {
		cl := s.connect(fmt.Sprint("dense-watcher", i))
		watchers.run(func(ctx context.Context) { dense.Watch(ctx, cl, i, s.random("dense-watcher", i)) })
	}
	s.runClients("dense-visitor", clientsPerWorkload, dense.Visit)
	s.runClients(denseHolder, clientsPerWorkload, dense.WriteFenced)
	s.runClients(denseKeys, denseClients, dense.Run)

	s.atEnd(cleanupPhase, func(ctx context.Context, cl *client.Client) error {
		defer watchers.stop()
		return dense.Finish(ctx, cl)
	})
	s.checkHistory(dense.Check)
}

// useNearbyNodes shortens round trips, so that a burst has many transactions.
func useNearbyNodes(s *swarm) { s.config.Latency = min(s.config.Latency, 2*time.Millisecond) }

// startBlindBursts makes its clients wait, because the dense workload must have started first.
func startBlindBursts(s *swarm) {
	s.runClients(blindBursts, 3, func(ctx context.Context, cl *client.Client, number int, rng *rand.Rand) {
		select {
		case <-s.started:
			s.shared.dense.WriteBlind(ctx, cl, number, rng, s.shared.registers)
		case <-ctx.Done():
		}
	})
}

func startRegisters(s *swarm) {
	s.runClients("registers", registerClients, s.shared.registers.Run)
	s.atEnd(readPhase, func(ctx context.Context, cl *client.Client) error {
		return s.shared.registers.ReadAll(ctx, cl, registerClients)
	})
}

func startLists(s *swarm) {
	s.runClients("lists", clientsPerWorkload, s.shared.lists.Run)
	s.atEnd(readPhase, func(ctx context.Context, cl *client.Client) error {
		return s.shared.lists.ReadAll(ctx, cl, clientsPerWorkload)
	})
}

func startCounters(s *swarm) {
	counters := &workload.Counters{Recorder: &s.recorder, Counters: 3, Pause: s.paced(2 * time.Second), CallTimeout: s.callTimeout()}
	s.runClients("counters", clientsPerWorkload, counters.Run)
	s.atEnd(readPhase, counters.Check)
}

func startBank(s *swarm) {
	s.runClients("auditor", clientsPerWorkload, func(ctx context.Context, cl *client.Client, _ int, _ *rand.Rand) { s.shared.bank.Watch(ctx, cl) })
	s.runClients("bank", clientsPerWorkload, s.shared.bank.Run)
	s.atEnd(readPhase, s.shared.bank.Check)
}

func startPairs(s *swarm) {
	m, err := s.admin.Admin().ClusterMap(s.deadline(recoverTimeout))
	if err != nil {
		s.t.Fatal(err)
	}

	// A default cluster has only one shard yet, and takes the spare tag. Its split may then separate the two.
	tags := append(slices.Sorted(maps.Values(check.KeyPerShard(m, "tag"))), "spare")
	pairs := &workload.Pairs{
		Recorder:    &s.recorder,
		Bursts:      s.shared.registers,
		Tags:        [2]string(tags),
		PerClient:   2,
		CallTimeout: s.callTimeout(),
	}
	s.runClients("pairs", clientsPerWorkload, pairs.Run)
	s.atEnd(readPhase, pairs.Check)
}

func startLocks(s *swarm) {
	s.runContended("locks", &workload.Locks{
		Recorder:           &s.recorder,
		Locks:              1,
		Pause:              4 * time.Second,
		TTL:                s.shortTTL(),
		Patience:           s.scaled(20 * time.Second),
		ExclusiveAfterLoss: 100 * time.Millisecond,
	})
}

func (s *swarm) shortTTL() time.Duration { return s.scaled(2 * time.Second).Round(time.Second) }

func startLeases(s *swarm) {
	s.runContended("leases", &workload.Leases{Recorder: &s.recorder, Pause: 4 * time.Second, TTL: s.shortTTL(), CallTimeout: s.callTimeout()})
}

func startLongLeases(s *swarm) {
	leases := &workload.LongLeases{Recorder: &s.recorder, Identities: &s.identities, Reached: s.reached, CallTimeout: s.callTimeout()}
	s.runClients("long-leases", clientsPerWorkload, leases.Run)
	s.atEnd(cleanupPhase, leases.Check)
	s.slowWork = append(s.slowWork, "long-leases")
}

func startQueues(s *swarm) {
	s.runContended("queues", &workload.Queues{Recorder: &s.recorder, Pause: s.paced(2 * time.Second), Visibility: s.shortTTL(), CallTimeout: s.callTimeout()})
}

func startBackups(s *swarm) {
	backups := &workload.Backups{
		Recorder:    &s.recorder,
		Archive:     archive.New(archive.FolderStore(filepath.Join(s.config.Dir, "archive"))),
		Registers:   s.shared.registers,
		Lists:       s.shared.lists,
		Bank:        s.shared.bank,
		Rooms:       s.shared.rooms,
		Pause:       max(4*time.Second, s.faultTime/maxBackups),
		CallTimeout: s.scaled(20 * time.Second),
	}
	archivist, follower := s.connect("archivist"), s.connect("follower")
	s.clients.run(func(ctx context.Context) { backups.Run(ctx, archivist, s.random("archivist")) })
	s.clients.run(func(ctx context.Context) { backups.Follow(ctx, follower, s.random("follower")) })
	s.atEnd(cleanupPhase, backups.Check)
	s.abandonsHolds = true
	s.slowWork = append(s.slowWork, workload.BackupsWorkName)
}

// startWatches starts watches that outlive the other clients, so that they also see the last leases expire.
func startWatches(s *swarm) {
	watches := &workload.Watches{Recorder: &s.recorder, ProgressInterval: 10 * time.Second}
	var watchers routines
	watchers.begin(s.t.Context())
	for i := range clientsPerWorkload {
		cl := s.connect(fmt.Sprint("watcher", i))
		watchers.run(func(ctx context.Context) { s.report(watches.Run(ctx, cl, int(s.seed%3)+i, s.random("watches", i))) })
	}

	s.atEnd(readPhase, func(ctx context.Context, cl *client.Client) error {
		defer context.AfterFunc(ctx, watchers.cancel)()
		mark, err := cl.Put(ctx, "mark", nil)
		err = errors.Join(err, watches.Finish(ctx, cl, mark.Revision))
		watchers.running.Wait()
		return errors.Join(err, watches.CheckFinalKeys())
	})
	s.checkHistory(watches.Check)
	s.files["watches"] = watches
}

func startEtcd(s *swarm) {
	keyspace := &workload.Keyspace{Recorder: &s.recorder, Bursts: s.shared.registers, CallTimeout: s.callTimeout()}
	for i := range clientsPerWorkload {
		nodes := s.cluster.ConnectEtcd(fmt.Sprint("etcd", i))
		s.clients.run(func(ctx context.Context) { keyspace.Run(ctx, nodes, i, s.random("etcd", i)) })
	}

	var watcher routines
	watcher.begin(s.t.Context())
	nodes := s.cluster.ConnectEtcd("etcdwatcher")
	watcher.run(func(ctx context.Context) { s.report(keyspace.Watch(ctx, nodes, s.random("etcdwatcher"))) })

	s.atEnd(cleanupPhase, func(ctx context.Context, _ *client.Client) error {
		defer context.AfterFunc(ctx, watcher.cancel)()
		defer watcher.running.Wait()
		return keyspace.Finish(ctx, s.cluster.ConnectEtcd("etcdreader"))
	})
	s.checkHistory(keyspace.Check)
	s.files["keyspace"] = keyspace
}
