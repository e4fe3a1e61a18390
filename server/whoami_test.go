package server_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// TestWhoAmIOnJoiningNode: a node that has not received the users yet does not call a valid token unknown.
func TestWhoAmIOnJoiningNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		keyFile := filepath.Join(t.TempDir(), "cluster.key")
		if err := os.WriteFile(keyFile, []byte(strings.Repeat("7", 64)), 0o600); err != nil {
			t.Fatal(err)
		}
		c := sim.Start(t, sim.Config{Nodes: 2, Joiners: 1, Shards: 1, ClusterKeyFile: keyFile})
		defer c.Close()
		c.WaitReady(time.Minute, "n1")
		user, err := c.EnableAccessControl(t.Context()).Admin().UpdateUser(t.Context(), client.UserChange{Name: "app", Create: true, Token: new(client.NewToken)})
		if err != nil {
			t.Fatal(err)
		}

		c.Net.Partition([]string{"n1"}, []string{"n2"})
		defer c.Net.Heal()
		c.StartNode("n2")
		conn, err := grpc.NewClient("passthrough:///n2:"+sim.ClientPort,
			grpc.WithTransportCredentials(credentials.NewTLS(c.ClientTLS())), grpc.WithContextDialer(c.Net.Host("app").Dial))
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()

		ctx := metadata.AppendToOutgoingContext(t.Context(), "authorization", "Bearer "+user.Token)
		_, err = kvdpb.NewAccessClient(conn).WhoAmI(ctx, new(kvdpb.WhoAmIRequest))
		if status.Code(err) != codes.Unavailable {
			t.Errorf("got %v, want Unavailable", err)
		}
	})
}
