package etcdapi

import (
	"strings"
	"sync"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/proto/etcdpb"
)

// TestStopFinishesCalls: when the port closes, it finishes all puts that it has received, and ends watches so that
// their clients continue at other nodes.
func TestStopFinishesCalls(t *testing.T) {
	node := startNode(t, Options{})
	c := Dial(t, node.EtcdAddrs()[0])
	watch, err := c.Watch.Watch(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	err = watch.Send(&etcdpb.WatchRequest{RequestUnion: &etcdpb.WatchRequest_CreateRequest{CreateRequest: &etcdpb.WatchCreateRequest{Key: []byte("other")}}})
	if err != nil {
		t.Fatal(err)
	}
	if resp, err := watch.Recv(); err != nil || !resp.Created {
		t.Fatalf("the watch begins with %v, %v", resp, err)
	}

	const writers = 8
	var begun, ended sync.WaitGroup
	begun.Add(writers)
	ends := make([]error, writers)
	for i := range writers {
		ended.Go(func() {
			for n := 0; ends[i] == nil; n++ {
				_, ends[i] = c.KV.Put(t.Context(), &etcdpb.PutRequest{Key: []byte("k"), Value: []byte{byte(i)}})
				if n == 0 {
					begun.Done()
				}
			}
		})
	}

	begun.Wait()
	node.CloseGateways()
	ended.Wait()

	for _, err := range ends {
		if status.Code(err) != codes.Unavailable || !strings.Contains(err.Error(), "dial") {
			t.Errorf("a put failed with %v, want only failures to connect", err)
		}
	}
	if resp, err := watch.Recv(); status.Code(err) != codes.Unavailable {
		t.Errorf("the watch ends with %v, %v", resp, err)
	}
}
