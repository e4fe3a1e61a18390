package client

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestSetVerdicts: replicas without the data of the majority are different. Replicas that were not compared keep
// their verdicts.
func TestSetVerdicts(t *testing.T) {
	const same, different, behind, unreachable = VerdictSame, VerdictDifferent, VerdictBehind, VerdictUnreachable
	type replicas = []ReplicaConsistency
	replica := func(data, index, state uint64) ReplicaConsistency {
		return ReplicaConsistency{Verdict: same, Keys: 1, DataHash: data, Applied: index, StateHash: state}
	}
	skipped := func(v Verdict) ReplicaConsistency { return ReplicaConsistency{Verdict: v, Err: errors.New("why")} }

	for name, test := range map[string]struct {
		replicas []ReplicaConsistency
		want     []Verdict // one verdict per replica, followed by the shard's
	}{
		"all the same":                     {replicas{replica(1, 1, 1), replica(1, 1, 1), replica(1, 1, 1)}, []Verdict{same, same, same, same}},
		"alone":                            {replicas{replica(1, 1, 1)}, []Verdict{same, same}},
		"state of other entries":           {replicas{replica(1, 1, 1), replica(1, 2, 2), replica(1, 3, 3)}, []Verdict{same, same, same, same}},
		"one differs":                      {replicas{replica(1, 1, 1), replica(2, 1, 1), replica(1, 1, 1)}, []Verdict{same, different, same, different}},
		"two of two":                       {replicas{replica(1, 1, 1), replica(2, 1, 1), skipped(behind)}, []Verdict{different, different, behind, different}},
		"three ways":                       {replicas{replica(1, 1, 1), replica(2, 1, 1), replica(3, 1, 1)}, []Verdict{different, different, different, different}},
		"state differs":                    {replicas{replica(1, 9, 1), replica(1, 9, 1), replica(1, 9, 2)}, []Verdict{same, same, different, different}},
		"state differs, one is elsewhere":  {replicas{replica(1, 9, 1), replica(1, 9, 2), replica(1, 8, 3)}, []Verdict{different, different, same, different}},
		"one is behind":                    {replicas{replica(1, 1, 1), replica(1, 1, 1), skipped(behind)}, []Verdict{same, same, behind, behind}},
		"unreachable is worse than behind": {replicas{replica(1, 1, 1), skipped(unreachable), skipped(behind)}, []Verdict{same, unreachable, behind, unreachable}},
		"compacted":                        {replicas{replica(1, 1, 1), skipped(VerdictCompacted)}, []Verdict{same, VerdictCompacted, VerdictCompacted}},
	} {
		s := ShardConsistency{Replicas: test.replicas}
		s.setVerdicts()
		for i, r := range s.Replicas {
			if r.Verdict != test.want[i] || (r.Err == nil) != (r.Verdict == same) {
				t.Errorf("%s: replica %d is %s (%v), want %s", name, i, r.Verdict, r.Err, test.want[i])
			}
		}
		if want := test.want[len(test.replicas)]; s.Verdict != want {
			t.Errorf("%s: the shard is %s, want %s", name, s.Verdict, want)
		}
	}
}

// fakeNode is a fake node of a cluster that has only the meta shard.
type fakeNode struct {
	kvdpb.UnimplementedClusterServer
	name       string
	clusterMap *kvdpb.ClusterMap
	revision   func() (uint64, error)
	digest     func(ctx context.Context, revision uint64) (*kvdpb.DigestResponse, error)
}

func (s *fakeNode) GetMap(context.Context, *kvdpb.GetMapRequest) (*kvdpb.GetMapResponse, error) {
	return &kvdpb.GetMapResponse{Header: &kvdpb.ResponseHeader{Revision: 1}, Map: s.clusterMap, SlotOwners: make([]uint32, slot.Count), Node: s.name}, nil
}

func (s *fakeNode) ShardRevision(context.Context, *kvdpb.ShardRevisionRequest) (*kvdpb.ShardRevisionResponse, error) {
	rev, err := s.revision()
	return &kvdpb.ShardRevisionResponse{Revision: rev}, err
}

func (s *fakeNode) Digest(ctx context.Context, req *kvdpb.DigestRequest) (*kvdpb.DigestResponse, error) {
	return s.digest(ctx, req.Revision)
}

// newStatusError returns the gRPC status with which a node returns an error.
func newStatusError(code codes.Code, e *kvdpb.Error) error {
	st, err := status.New(code, "refused").WithDetails(e)
	if err != nil {
		panic(err)
	}
	return st.Err()
}

// newFakeNodes starts the fake nodes n1, n2 and n3, and returns a client for them. n2 is the leader, and returns a higher
// revision each time. Nodes without a digest are unreachable. Call it in a synctest bubble.
func newFakeNodes(t *testing.T, shards int, digests map[string]func(ctx context.Context, revision uint64) (*kvdpb.DigestResponse, error)) *Client {
	t.Helper()
	network := memnet.New()
	m := &kvdpb.ClusterMap{Epoch: 1, ClusterId: "c", FeatureLevel: level.Newest}
	for _, name := range []string{"n1", "n2", "n3"} {
		m.Nodes = append(m.Nodes, &kvdpb.Node{Id: name, ClientAddr: name + ":1"})
		m.MetaReplicas = append(m.MetaReplicas, name)
	}
	for id := range shards {
		m.Shards = append(m.Shards, &kvdpb.Shard{Id: uint32(id + 1), Replicas: m.MetaReplicas})
	}

	var serving sync.WaitGroup
	t.Cleanup(serving.Wait) // after the servers have stopped
	revision := uint64(100)
	for _, n := range m.Nodes {
		s := &fakeNode{
			name:       n.Id,
			clusterMap: m,
			digest:     digests[n.Id],
			revision: func() (uint64, error) {
				if n.Id != "n2" {
					return 0, newStatusError(codes.Unavailable, &kvdpb.Error{Reason: kvdpb.Reason_REASON_NOT_LEADER, Leader: "n2", LeaderAddr: "n2:1"})
				}
				revision++
				return revision, nil
			},
		}

		l, err := network.Host(n.Id).Listen("tcp", n.ClientAddr)
		if err != nil {
			t.Fatal(err)
		}
		srv := grpc.NewServer()
		kvdpb.RegisterClusterServer(srv, s)
		healthpb.RegisterHealthServer(srv, health.NewServer())
		serving.Go(func() { _ = srv.Serve(l) })
		t.Cleanup(srv.Stop)
	}

	dial := func(ctx context.Context, addr string) (net.Conn, error) {
		if digests[strings.TrimSuffix(addr, ":1")] == nil {
			<-ctx.Done()
			return nil, ctx.Err()
		}
		return network.Host("client").Dial(ctx, addr)
	}
	c, err := New(Config{Endpoints: []string{"n1:1", "n2:1"}, Dial: dial})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := c.Close(); err != nil {
			t.Error(err)
		}
	})
	return c
}

func TestCheckConsistency(t *testing.T) {
	type digest = func(context.Context, uint64) (*kvdpb.DigestResponse, error)
	respond := func(r *kvdpb.DigestResponse) digest {
		return func(context.Context, uint64) (*kvdpb.DigestResponse, error) { return r, nil }
	}
	healthy := respond(&kvdpb.DigestResponse{Keys: 3, DataHash: 7, Applied: 9, StateHash: 8})
	compacted := newStatusError(codes.OutOfRange, &kvdpb.Error{Reason: kvdpb.Reason_REASON_COMPACTED, Revision: 500})

	for name, test := range map[string]struct {
		n3       digest
		want     Verdict
		revision uint64
		took     time.Duration // minimum duration, in virtual time
	}{
		"same": {n3: healthy, want: VerdictSame, revision: 101},
		"different": {
			n3:   respond(&kvdpb.DigestResponse{Keys: 3, DataHash: 6, Applied: 9, StateHash: 8}),
			want: VerdictDifferent, revision: 101,
		},
		"behind": {n3: respond(&kvdpb.DigestResponse{Behind: true, AppliedRevision: 50}), want: VerdictBehind, revision: 101},
		"compacted once": {
			n3: func(ctx context.Context, revision uint64) (*kvdpb.DigestResponse, error) {
				if revision == 101 {
					return nil, compacted
				}
				return healthy(ctx, revision)
			}, want: VerdictSame, revision: 102,
		},
		"connection broken once": {
			n3: func(ctx context.Context, revision uint64) (*kvdpb.DigestResponse, error) {
				if revision == 101 {
					return nil, status.Error(codes.Unavailable, "error reading from server")
				}
				return healthy(ctx, revision)
			},
			want:     VerdictSame,
			revision: 102,
		},
		"compacted for ever": {
			n3:   func(context.Context, uint64) (*kvdpb.DigestResponse, error) { return nil, compacted },
			want: VerdictCompacted, revision: 100 + maxCompareAttempts,
		},
		"slow": {
			n3: func(ctx context.Context, revision uint64) (*kvdpb.DigestResponse, error) {
				time.Sleep(10 * time.Minute)
				return healthy(ctx, revision)
			},
			want:     VerdictSame,
			revision: 101,
			took:     10 * time.Minute,
		},
		"of an older version": {
			n3: func(context.Context, uint64) (*kvdpb.DigestResponse, error) {
				return nil, status.Error(codes.Unimplemented, "unknown method")
			}, want: VerdictUnreachable, revision: 101,
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newFakeNodes(t, 0, map[string]func(context.Context, uint64) (*kvdpb.DigestResponse, error){"n1": healthy, "n2": healthy, "n3": test.n3})
				began := time.Now()
				results, err := c.Admin().CheckConsistency(t.Context())
				if err != nil || len(results) != 1 {
					t.Fatal(results, err)
				}

				s := results[0]
				if s.Verdict != test.want || s.Revision != test.revision || time.Since(began) < test.took {
					t.Errorf("after %v: %+v, want %s at revision %d", time.Since(began), s, test.want, test.revision)
				}
				for i, want := range []Verdict{VerdictSame, VerdictSame, test.want} {
					r := s.Replicas[i]
					if r.Node != fmt.Sprintf("n%d", i+1) || r.Verdict != want || (r.Err == nil) != (want == VerdictSame) {
						t.Errorf("replica %+v, want %s", r, want)
					}
				}
			})
		})
	}
}

// TestCheckConsistencyWaitsOnce: the check waits for a dead host once, and not again for each shard.
func TestCheckConsistencyWaitsOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		healthy := func(context.Context, uint64) (*kvdpb.DigestResponse, error) {
			return &kvdpb.DigestResponse{Keys: 3, DataHash: 7}, nil
		}
		c := newFakeNodes(t, 100, map[string]func(context.Context, uint64) (*kvdpb.DigestResponse, error){"n2": healthy, "n3": healthy})

		began := time.Now()
		results, err := c.Admin().CheckConsistency(t.Context())
		if err != nil || len(results) != 101 || time.Since(began) > 10*time.Second {
			t.Errorf("%d shards after %v, %v", len(results), time.Since(began), err)
		}
		for _, s := range results {
			if s.Replicas[0].Verdict != VerdictUnreachable || s.Replicas[0].Err == nil || s.Replicas[1].Verdict != VerdictSame || s.Replicas[2].Verdict != VerdictSame {
				t.Fatalf("shard %d: %+v", s.Shard, s)
			}
		}
	})
}
