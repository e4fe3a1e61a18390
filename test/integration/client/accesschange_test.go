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

// TestCreateTokenOnce: a change of users that returns a new token is not retried if a node may have executed it,
// because a second execution would create another token. The client tries another node only if the first one did
// nothing, and waits for slow nodes.
func TestCreateTokenOnce(t *testing.T) {
	type changeHandler = func(context.Context, *kvdpb.AccessChange) (*kvdpb.ChangeAccessResponse, error)
	executed := 0
	succeeds := func(context.Context, *kvdpb.AccessChange) (*kvdpb.ChangeAccessResponse, error) {
		executed++
		return &kvdpb.ChangeAccessResponse{Token: "kvd_new", Late: []*kvdpb.LateNode{{Node: "n3", Shards: []uint32{2}}}}, nil
	}
	slowly := func(ctx context.Context, change *kvdpb.AccessChange) (*kvdpb.ChangeAccessResponse, error) {
		time.Sleep(20 * time.Second) // a node waits until all others use the new permissions
		return succeeds(ctx, change)
	}
	losesResponse := func(context.Context, *kvdpb.AccessChange) (*kvdpb.ChangeAccessResponse, error) {
		executed++
		return nil, rpcError(codes.Unavailable, &kvdpb.Error{Reason: kvdpb.Reason_REASON_OUTCOME_UNKNOWN, Message: "no majority"})
	}
	rejects := func(code codes.Code, reason kvdpb.Reason, text string) changeHandler {
		return func(context.Context, *kvdpb.AccessChange) (*kvdpb.ChangeAccessResponse, error) {
			return nil, rpcError(code, &kvdpb.Error{Reason: reason, Course: reason.Course(), Message: text})
		}
	}

	for name, c := range map[string]struct {
		nodes    []changeHandler
		want     error
		executed int
		message  string
	}{
		"another node has an earlier release": {[]changeHandler{nil, succeeds}, nil, 1, ""},
		"a node without a leader":             {[]changeHandler{rejects(codes.Unavailable, kvdpb.Reason_REASON_UNAVAILABLE, "no leader"), succeeds}, nil, 1, ""},
		"a slow node":                         {[]changeHandler{slowly}, nil, 1, ""},
		"a lost answer":                       {[]changeHandler{losesResponse, losesResponse}, client.ErrOutcomeUnknown, 1, "no majority"},
		"all nodes have earlier releases":     {[]changeHandler{nil, nil}, client.ErrRefused, 0, "upgrade them first"},
		"refused": {[]changeHandler{rejects(codes.FailedPrecondition, kvdpb.Reason_REASON_REFUSED, "there is one")},
			client.ErrRefused, 0, "there is one"},
		"missing right": {[]changeHandler{rejects(codes.PermissionDenied, kvdpb.Reason_REASON_DENIED, "requires the role admin")}, client.ErrDenied, 0, "admin"},
	} {
		t.Run(name, func(t *testing.T) {
			executed = 0
			withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
				names := []string{"n1", "n2"}[:len(c.nodes)]
				for i, change := range c.nodes {
					defer f.startNode(names[i], &fakeNode{clusterMap: newClusterMap("c", 1, 2, names...), onChangeAccess: change})()
				}
				cl, done := f.connect(client.Config{}, names...)
				defer done()

				got, err := cl.Admin().UpdateUser(timeoutContext(t, time.Minute), client.UserChange{Name: "cart", Create: true, Token: &client.NewToken{}})
				if !errors.Is(err, c.want) || (err != nil && !strings.Contains(err.Error(), c.message)) || executed != c.executed {
					t.Fatalf("executed %d times, %v, want %d, %v", executed, err, c.executed, c.want)
				}
				if err == nil && (got.Token != "kvd_new" || len(got.Late) != 1 || got.Late[0].Node != "n3" || got.Late[0].Shards[0] != 2) {
					t.Errorf("got %+v", got)
				}
			})
		})
	}
}

// TestRepeatAccessChange: a node disables a user, but its response is lost. The client retries the change at another node
// with the same id, so that the cluster recognizes it.
func TestRepeatAccessChange(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		var ids []uint64
		change := func(_ context.Context, c *kvdpb.AccessChange) (*kvdpb.ChangeAccessResponse, error) {
			ids = append(ids, c.Id)
			if len(ids) == 1 {
				return nil, rpcError(codes.Unavailable, &kvdpb.Error{Reason: kvdpb.Reason_REASON_OUTCOME_UNKNOWN, Message: "no majority"})
			}
			return &kvdpb.ChangeAccessResponse{Nodes: []string{"n1"}}, nil
		}
		for _, name := range []string{"n1", "n2"} {
			defer f.startNode(name, &fakeNode{clusterMap: newClusterMap("c", 1, 2, "n1", "n2"), onChangeAccess: change})()
		}
		cl, done := f.connect(client.Config{}, "n1", "n2")
		defer done()

		got, err := cl.Admin().UpdateUser(timeoutContext(t, time.Minute), client.UserChange{Name: "alice", Disabled: new(true)})
		if err != nil || len(got.Nodes) != 1 || len(ids) != 2 || ids[0] == 0 || ids[0] != ids[1] {
			t.Errorf("%+v, %v; ids %v", got, err, ids)
		}
	})
}
