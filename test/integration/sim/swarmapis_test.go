package sim

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/harness/history"
	"github.com/kvd-io/kvd/test/harness/workload/apis"
)

var _ = registerFeatures(
	apiFeature("http", "http-keys", "http-locks"),
	apiFeature("etcd-leases", "etcd-keys", "etcd-locks").disturbing(history.EtcdHistory),
	apiFeature("consul", "consul-keys", "consul-locks"),
	apiFeature("consul-catalog", "consul-catalog", "consul-health"),
	apiFeature("zookeeper", "zookeeper-keys", "zookeeper-locks", "zookeeper-modes"),
	apiFeature("cache", "cache"),
	apiFeature("recipes", "shared-locks", "once", "election"),
	apiFeature("barriers", "barrier", "double-barrier"),
	apiFeature("priority-queues", "priority-queue"),
	apiFeature("jobs", "jobs"),
	apiFeature("http-jobs", "http-jobs"),
)

// maxAPIClients is the number of clients of each kind in a run without other workloads.
const maxAPIClients = 8

var apiPorts = map[apis.API]string{apis.HTTP: HTTPPort, apis.Etcd: EtcdPort, apis.Consul: ConsulPort, apis.ZooKeeper: ZooKeeperPort}

// apiFeature returns a feature that runs workloads of one API.
func apiFeature(name string, kindNames ...string) feature {
	indexOf := func(kindName string) int {
		return slices.IndexFunc(apis.Kinds, func(kind apis.Kind) bool { return kind.Name == kindName })
	}
	first := indexOf(kindNames[0])
	api := apis.Kinds[first].API

	var minLife time.Duration
	if slices.Contains(kindNames, "consul-health") {
		minLife = 75 * time.Second // a critical service stays for a minute
	}

	return feature{
		name:    name,
		percent: 30,
		minLife: minLife,
		uses:    history.LeaseMemory,
		configure: func(s *swarm) {
			s.config.Etcd = s.config.Etcd || api == apis.Etcd
			s.config.Consul = s.config.Consul || api == apis.Consul
			s.config.ZooKeeper = s.config.ZooKeeper || api == apis.ZooKeeper
		},
		start: func(s *swarm) {
			// This address exists only in the simulated network.
			cfg := s.apiConfig(name, api, fmt.Sprint("192.0.2.", first+1))
			for _, kindName := range kindNames {
				s.slowWork = append(s.slowWork, kindName) // a request may wait for a lock, or for its timeout
				if s.isFaultless() {
					cfg.Timeout = s.apiTimeout(apis.Kinds[indexOf(kindName)])
				}
				for i := range max(clientsPerWorkload, maxAPIClients/countWorkloads(s.features)) {
					cfg.Seed = s.random(kindName, i).Uint64()
					cfg.OnRequest = s.apiRecorder(name, kindName, i)
					s.runAPI(apis.Start(s.t.Context(), apis.Kinds[indexOf(kindName)], cfg))
					cfg.LargeMessages = false
				}
			}
		},
	}
}

func (s *swarm) apiConfig(name string, api apis.API, host string) apis.Config {
	rng := s.random(name)
	cfg := apis.Config{Pause: oneOf(rng, time.Second, 2*time.Second), Wake: &s.wake, Disturbed: s.disturbed(), HadWrongClocks: s.wrongClocks.MovedMedian}
	if api == apis.Native {
		cfg.Clients = [2]*client.Client{s.connect(name + "0"), s.connect(name + "1")}
		cfg.LargeMessages = rng.IntN(3) == 0 && !s.has("memory-pressure") && !s.has("disk-faults")
		return cfg
	}

	for _, node := range s.cluster.GatewayNodes() {
		cfg.Addrs = append(cfg.Addrs, net.JoinHostPort(node, apiPorts[api]))
	}
	cfg.Dial = s.cluster.ClientHost(host).Dial
	cfg.TLS = s.cluster.ClientTLS()
	cfg.User = "root"
	cfg.Token = s.cluster.Token
	return cfg
}

// apiTimeout bounds the requests of a workload in a run without faults.
func (s *swarm) apiTimeout(kind apis.Kind) time.Duration {
	if kind.API == apis.Native || strings.HasSuffix(kind.Name, "-locks") {
		return 3 * s.longCallTimeout() // three contenders may take turns
	}
	return s.longCallTimeout()
}

// requestLog lists when each request of one client has ended, which shows where a slow workload has spent its time.
type requestLog struct {
	mu    sync.Mutex
	lines []string
}

func (l *requestLog) add(at time.Duration, label string, outage error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.lines = append(l.lines, fmt.Sprintf("%v %.200s: %v", at, label, outage))
}

func (l *requestLog) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return strings.Join(l.lines, "\n")
}

// apiRecorder returns a function that records the requests of one client.
func (s *swarm) apiRecorder(featureName, kindName string, number int) func(string, error) {
	requests := new(requestLog)
	s.files[fmt.Sprintf("requests-%s-%d", kindName, number)] = requests
	return func(label string, outage error) {
		requests.add(s.recorder.Elapsed(), label, outage)
		if outage == nil {
			s.active(featureName)
		} else {
			outage = fmt.Errorf("%w: %s: %w", client.ErrUnavailable, label, outage)
		}
		if outage != nil && s.sessionWasTooShort(featureName, outage) {
			outage = errors.Join(outage, history.ErrProvoked)
		}
		s.recorder.RecordCall(kindName, number, history.CallRequest, outage)
	}
}

// sessionWasTooShort reports whether a slot move explains a lost session or a closed ZooKeeper connection. The pause of a
// handover grows with the cluster's latency, but the TTL of these sessions does not.
func (s *swarm) sessionWasTooShort(featureName string, err error) bool {
	isDisconnect := featureName == "zookeeper" && strings.HasSuffix(err.Error(), "EOF")
	isLost := isDisconnect || errors.Is(err, concurrency.ErrSessionLost)
	return isLost && s.movesSlots() && apis.OutlastsSessions(s.maxCallTime())
}

// runAPI stops a workload with the other clients. It must then complete its round and another within moveTimeout.
func (s *swarm) runAPI(w *apis.Workload) {
	s.clients.run(func(ctx context.Context) {
		<-ctx.Done()
		if err := w.Finish(s.deadline(moveTimeout)); errors.Is(err, apis.ErrNotRecovered) {
			s.reportMiss(err)
		} else {
			s.report(err)
		}
	})
}
