package client_test

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestEndpointsOfTwoClusters: a new client with endpoints of two clusters writes to neither, even when one of them goes
// down. It starts to work once the endpoints agree.
func TestEndpointsOfTwoClusters(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		var written []string
		defer f.startNode("n1", &fakeNode{clusterMap: newClusterMap("east", 1, 2, "n1"), onBatch: acknowledgeWrites(5, &written)})()
		stop := f.startNode("n2", &fakeNode{clusterMap: newClusterMap("west", 1, 2, "n2"), mapDelay: 50 * time.Millisecond})
		cl, done := f.connect(client.Config{}, "n1", "n2")
		defer done()

		expectErrors := func(phase string) {
			t.Helper()
			ctx := timeoutContext(t, time.Second)
			_, putErr := cl.Put(ctx, "k", nil)
			_, mapErr := cl.Admin().ClusterMap(ctx)
			_, healthErr := cl.Admin().Health(ctx)
			for _, err := range []error{putErr, mapErr, healthErr, firstError(cl.Watch(ctx))} {
				if !errors.Is(err, client.ErrMixedClusters) {
					t.Fatalf("%s: got %v, want ErrMixedClusters", phase, err)
				}
				for _, want := range []string{clientAddr("n1"), "east", clientAddr("n2"), "west"} {
					if !strings.Contains(err.Error(), want) {
						t.Errorf("%s: %q does not name %s", phase, err, want)
					}
				}
			}
		}

		expectErrors("at the start")
		stop()
		time.Sleep(10 * time.Second)
		expectErrors("while one cluster is down")

		defer f.startNode("n2", &fakeNode{clusterMap: newClusterMap("east", 1, 2, "n1")})()
		time.Sleep(5 * time.Second)
		if _, err := cl.Put(timeoutContext(t, time.Second), "k", nil); err != nil {
			t.Errorf("after the node has joined the other cluster: %v", err)
		}
	})
}

// TestOneEndpointOfTwoClusters: a client stays with its first cluster although a load balancer sends most connections to
// another one, whether the nodes advertise their own addresses or that of the load balancer.
func TestOneEndpointOfTwoClusters(t *testing.T) {
	for _, advertised := range [][2]string{{"n1", "n2"}, {"lb", "lb"}} {
		withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
			var east, west []string
			defer f.startNode("n1", &fakeNode{clusterMap: newClusterMap("east", 1, 2, advertised[0]), onBatch: acknowledgeWrites(5, &east)})()
			defer f.startNode("n2", &fakeNode{clusterMap: newClusterMap("west", 1, 2, advertised[1]), onBatch: acknowledgeWrites(5, &west)})()

			var turns atomic.Int64
			dial := func(ctx context.Context, addr string) (net.Conn, error) {
				if addr == clientAddr("lb") {
					addr = clientAddr("n2")
					if turns.Add(1)%5 == 1 {
						addr = clientAddr("n1")
					}
				}
				return f.net.Host(clientHost).Dial(ctx, addr)
			}
			cl, err := client.New(client.Config{Endpoints: []string{clientAddr("lb")}, Dial: dial})
			if err != nil {
				t.Fatal(err)
			}
			defer cl.Close()

			for i := range 10 {
				if _, err := cl.Put(timeoutContext(t, time.Minute), fmt.Sprint(i), nil); err != nil {
					t.Errorf("advertised as %v: put %d: %v", advertised, i, err)
				}
				f.net.ResetConns(clientHost, "n1")
				f.net.ResetConns(clientHost, "n2")
				time.Sleep(time.Duration(1+3*i) * time.Second)
			}
			if len(west) > 0 {
				t.Errorf("advertised as %v: got the keys %q in the second cluster, want none", advertised, west)
			}
		})
	}
}

// TestOneAddressNeverSwitches: while its cluster is down, a client does not switch to another one that it finds at a single
// address, which may be a load balancer in front of both. It fails instead, until its own cluster is back.
func TestOneAddressNeverSwitches(t *testing.T) {
	for _, advertised := range []string{"n1", "lb"} {
		withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
			var east, west []string
			newNode := func(cluster string, keys *[]string) *fakeNode {
				return &fakeNode{clusterMap: newClusterMap(cluster, 1, 2, advertised), onBatch: acknowledgeWrites(5, keys)}
			}
			first := newNode("east", &east)
			stop := f.startAt(first, "lb", "n1")
			cl, done := f.connect(client.Config{}, "lb")
			defer done()
			if _, err := cl.Put(timeoutContext(t, time.Minute), "before", nil); err != nil {
				t.Fatal(err)
			}
			watched := make(chan error, 1)
			go func() { watched <- firstError(cl.Watch(timeoutContext(t, time.Minute), client.FromRevision(5))) }()
			first.withLock(func() { first.onBatch = func(*kvdpb.BatchRequest) *kvdpb.BatchResponse { return nil } })
			written := make(chan error, 1)
			go func() {
				_, err := cl.Put(timeoutContext(t, time.Minute), "in flight", nil)
				written <- err
			}()
			time.Sleep(time.Second)

			stop()
			stop = f.startNode("lb", newNode("west", &west))
			if err := <-watched; !errors.Is(err, client.ErrMixedClusters) {
				t.Errorf("advertised as %s: the watch got %v, want ErrMixedClusters", advertised, err)
			}
			if err := <-written; !errors.Is(err, client.ErrOutcomeUnknown) {
				t.Errorf("advertised as %s: the put in flight got %v, want ErrOutcomeUnknown", advertised, err)
			}
			for range 3 {
				_, err := cl.Put(timeoutContext(t, time.Minute), "during", nil)
				if !errors.Is(err, client.ErrMixedClusters) || errors.Is(err, client.ErrOutcomeUnknown) {
					t.Errorf("advertised as %s: a put got %v, want ErrMixedClusters and a known outcome", advertised, err)
				}
				time.Sleep(10 * time.Second)
			}

			stop()
			defer f.startAt(newNode("east", &east), "lb", "n1")()
			time.Sleep(5 * time.Second)
			if _, err := cl.Put(timeoutContext(t, time.Minute), "after", nil); err != nil {
				t.Errorf("advertised as %s: after the first cluster has returned: %v", advertised, err)
			}
			if len(west) > 0 {
				t.Errorf("advertised as %s: got the keys %q in the second cluster, want none", advertised, west)
			}
		})
	}
}

// TestStatusChecksSlowEndpoint: Status and Health also find another cluster that responds too late to stop a new client.
func TestStatusChecksSlowEndpoint(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		defer f.startNode("n1", &fakeNode{clusterMap: newClusterMap("east", 1, 2, "n1")})()
		defer f.startNode("n2", &fakeNode{clusterMap: newClusterMap("west", 1, 2, "n2"), mapDelay: 700 * time.Millisecond})()
		cl, done := f.connect(client.Config{}, "n1", "n2")
		defer done()
		if _, err := cl.Admin().Status(timeoutContext(t, time.Minute)); !errors.Is(err, client.ErrMixedClusters) {
			t.Errorf("Status: got %v, want ErrMixedClusters", err)
		}
		if _, err := cl.Admin().Health(timeoutContext(t, time.Minute)); !errors.Is(err, client.ErrMixedClusters) {
			t.Errorf("Health: got %v, want ErrMixedClusters", err)
		}
	})
}
