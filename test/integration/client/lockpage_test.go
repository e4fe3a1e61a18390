package client_test

import (
	"context"
	"testing"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// firstTicketsOnly ignores LockGetRequest.after, as 1.4 does. It lists two of five tickets.
type firstTicketsOnly struct{ kvdpb.UnimplementedLockServer }

func (firstTicketsOnly) Get(context.Context, *kvdpb.LockGetRequest) (*kvdpb.LockState, error) {
	return &kvdpb.LockState{Tickets: []*kvdpb.LockTicket{{Token: 1, Granted: true}, {Token: 2}}, Waiting: 4}, nil
}

// TestLockPageFromOlderLeader: a leader that cannot skip tickets yields none twice, and the page says that more follow.
func TestLockPageFromOlderLeader(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		defer f.startNode("n1", &fakeNode{clusterMap: newClusterMap("c", 1, 2, "n1"), locks: firstTicketsOnly{}})()
		cl, done := f.connect(client.Config{}, "n1")
		defer done()

		for after, want := range []int{2, 1, 0} {
			state, err := cl.Internal().LockStateAfter(t.Context(), "l", uint64(after))
			if err != nil {
				t.Fatal(err)
			}
			if page := jsonapi.NewLock(&state); len(page.Queue) != want || !page.More {
				t.Errorf("after token %d: got %+v, want %d tickets and more", after, page, want)
			}
		}
	})
}
