package client_test

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestWishForTriesAllNodes: SetNodeState succeeds if any node can execute it, while other nodes run the first release, are
// unreachable, or have no leader.
func TestWishForTriesAllNodes(t *testing.T) {
	type wishHandler = func(context.Context, *kvdpb.SetWishRequest) (*kvdpb.SetWishResponse, error)
	succeeds := func(_ context.Context, req *kvdpb.SetWishRequest) (*kvdpb.SetWishResponse, error) {
		if len(req.Nodes) != 1 || req.Nodes[0] != "n2" || req.State != kvdpb.Wish_STATE_LEAVING || !req.DryRun {
			t.Errorf("requested %v", req)
		}
		return &kvdpb.SetWishResponse{Work: []*kvdpb.OpenWork{{Shard: 3, From: "n2", To: "n4", Of: 7}}}, nil
	}
	unreachable := func(ctx context.Context, _ *kvdpb.SetWishRequest) (*kvdpb.SetWishResponse, error) {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	rejects := func(code codes.Code, reason kvdpb.Reason, message string) wishHandler {
		return func(context.Context, *kvdpb.SetWishRequest) (*kvdpb.SetWishResponse, error) {
			return nil, rpcError(code, &kvdpb.Error{Reason: reason, Course: reason.Course(), Message: message})
		}
	}

	for name, c := range map[string]struct {
		nodes   []wishHandler
		want    error
		message string
	}{
		"two nodes of an earlier release": {[]wishHandler{nil, nil, succeeds}, nil, ""},
		"two nodes that do not answer":    {[]wishHandler{unreachable, unreachable, succeeds}, nil, ""},
		"two nodes without a leader": {[]wishHandler{rejects(codes.Unavailable, kvdpb.Reason_REASON_UNAVAILABLE, "no leader"),
			rejects(codes.Unavailable, kvdpb.Reason_REASON_STOPPING, "stopping"), succeeds}, nil, ""},
		"all nodes of an earlier release": {[]wishHandler{nil, nil, nil}, client.ErrRefused, "upgrade them first"},
		"refused": {[]wishHandler{rejects(codes.FailedPrecondition, kvdpb.Reason_REASON_REFUSED, "n2 cannot go")},
			client.ErrRefused, "n2 cannot go"},
	} {
		t.Run(name, func(t *testing.T) {
			withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
				names := []string{"n1", "n2", "n3"}[:len(c.nodes)]
				for i, wish := range c.nodes {
					defer f.startNode(names[i], &fakeNode{clusterMap: newClusterMap("c", 1, 2, names...), onSetWish: wish})()
				}
				cl, done := f.connect(client.Config{}, "n1")
				defer done()

				began := time.Now()
				work, err := cl.Admin().SetNodeState(timeoutContext(t, 10*time.Second), client.NodeDecommissioned, true, "n2")
				if !errors.Is(err, c.want) || (err != nil && !strings.Contains(err.Error(), c.message)) {
					t.Fatalf("got %v, want %v", err, c.want)
				}
				if want := (client.Move{Shard: 3, From: "n2", To: "n4", Of: 7}); err == nil && (len(work) != 1 || work[0] != want) {
					t.Errorf("work is %v, want %v", work, want)
				}
				if elapsed := time.Since(began); elapsed > 5*time.Second {
					t.Errorf("it took %v", elapsed)
				}
			})
		})
	}
}
