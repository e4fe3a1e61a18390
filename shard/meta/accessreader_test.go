package meta

import (
	"fmt"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/peerpb"
)

// TestAccessReaderFollowsChanges: a reader that applies only the changes has the same records as one that reads all of them,
// whether the changes are in memory or in the data file, and however many it has missed.
func TestAccessReaderFollowsChanges(t *testing.T) {
	withFakeCluster(t, 3, func(t *testing.T, c *fakeCluster) {
		send := func(change *kvdpb.AccessChange) {
			c.mustSend(&peerpb.MetaRequest{Op: &peerpb.MetaRequest_Access{Access: &peerpb.AccessRequest{Change: change}}})
		}
		name := func(i int) string { return fmt.Sprint("user", i) }

		var reader AccessReader
		st := c.meta.Store()
		for i := range 30 {
			send(&kvdpb.AccessChange{What: &kvdpb.AccessChange_User{User: &kvdpb.UserChange{Name: name(i), Create: true}}})
			if i >= 2 {
				send(&kvdpb.AccessChange{What: &kvdpb.AccessChange_DeleteUser{DeleteUser: name(i - 2)}})
			}
			if i%4 == 0 {
				if err := st.Checkpoint(t.Context()); err != nil {
					t.Fatal(err)
				}
			}
			if i%3 != 0 {
				continue
			}

			got, err := reader.Read(t.Context(), st)
			if err != nil {
				t.Fatal(err)
			}
			want, err := new(AccessReader).Read(t.Context(), st)
			if err != nil {
				t.Fatal(err)
			}
			if !proto.Equal(got.ForPeer(0 /* since */), want.ForPeer(0 /* since */)) {
				t.Fatalf("after user %d: got %v, want %v", i, got.ForPeer(0 /* since */), want.ForPeer(0 /* since */))
			}
		}
	})
}
