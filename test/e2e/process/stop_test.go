package process

import (
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/reflection/grpc_reflection_v1"

	"github.com/kvd-io/kvd/test/harness/cluster"
)

// TestStopWithOpenStreams: a stopping node waits up to --drain-timeout for calls in flight, but not for streams of the
// health and reflection services, which never end by themselves.
func TestStopWithOpenStreams(t *testing.T) {
	t.Parallel()
	for name, openStream := range map[string]func(conn *grpc.ClientConn) error{
		"health": func(conn *grpc.ClientConn) error {
			stream, err := grpc_health_v1.NewHealthClient(conn).Watch(t.Context(), &grpc_health_v1.HealthCheckRequest{})
			if err != nil {
				return err
			}
			_, err = stream.Recv()
			return err
		},
		"reflection": func(conn *grpc.ClientConn) error {
			stream, err := grpc_reflection_v1.NewServerReflectionClient(conn).ServerReflectionInfo(t.Context())
			if err != nil {
				return err
			}
			list := &grpc_reflection_v1.ServerReflectionRequest{MessageRequest: &grpc_reflection_v1.ServerReflectionRequest_ListServices{}}
			if err := stream.Send(list); err != nil {
				return err
			}
			_, err = stream.Recv()
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := cluster.Start(t, cluster.Options{Nodes: 1, Shards: 1, Args: []string{"--drain-timeout", "1h"}})
			conn, err := grpc.NewClient(c.Node(0).ClientAddr, grpc.WithTransportCredentials(insecure.NewCredentials()))
			if err != nil {
				t.Fatal(err)
			}
			defer conn.Close()

			if err := openStream(conn); err != nil {
				t.Fatal(err)
			}
			c.Stop(0)
		})
	}
}
