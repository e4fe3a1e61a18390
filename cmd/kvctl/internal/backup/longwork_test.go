package backup

import (
	"bufio"
	"context"
	"io"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/clitest"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/keyfile"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// oneKeyNode is a node with one key that reports whether reads have a deadline.
type oneKeyNode struct {
	kvdpb.UnimplementedKVServer
	kvdpb.UnimplementedBackupServer
	readHasDeadline chan bool
}

func (n *oneKeyNode) Range(_ *kvdpb.RangeRequest, s grpc.ServerStreamingServer[kvdpb.RangeResponse]) error {
	_, limited := s.Context().Deadline()
	n.readHasDeadline <- limited
	return s.Send(&kvdpb.RangeResponse{Header: &kvdpb.ResponseHeader{Revision: 2, Epoch: 1, Shard: 1}})
}

// Batch returns a truncated first page, so that the client continues with Range.
func (*oneKeyNode) Batch(s grpc.BidiStreamingServer[kvdpb.BatchRequest, kvdpb.BatchResponse]) error {
	for {
		req, err := s.Recv()
		if err != nil {
			return err
		}
		resp := &kvdpb.BatchResponse{Id: req.Id, Header: &kvdpb.ResponseHeader{Revision: 2, Epoch: 1, Shard: 1}}
		for _, read := range req.Reads {
			first := &kvdpb.KeyValue{Key: []byte("a"), CreateRevision: 1, ModRevision: 1, Version: 1}
			resp.Reads = append(resp.Reads, &kvdpb.ShardReadResult{Kvs: []*kvdpb.KeyValue{first}, More: true, Revision: max(read.Revision, 2)})
		}
		if err := s.Send(resp); err != nil {
			return err
		}
	}
}

func (*oneKeyNode) HoldHistory(context.Context, *kvdpb.HoldHistoryRequest) (*kvdpb.HoldHistoryResponse, error) {
	return &kvdpb.HoldHistoryResponse{Header: &kvdpb.ResponseHeader{Revision: 2, Epoch: 1, Shard: 1}}, nil
}

// TestReadAllWithoutLimit: commands that start again from the first key after a timeout have none.
func TestReadAllWithoutLimit(t *testing.T) {
	t.Parallel()
	for _, args := range []string{"export - --format csv", "backup restore --from-history 5m --prefix a --dry-run"} {
		node := &oneKeyNode{readHasDeadline: make(chan bool, 10)}
		addr := clitest.StartNode(t, func(s *grpc.Server) {
			kvdpb.RegisterKVServer(s, node)
			kvdpb.RegisterBackupServer(s, node)
		})
		if status, _, stderr := clitest.Run(t, program, append(strings.Fields(args), "--endpoints", addr)...); status != cli.ExitOK {
			t.Fatalf("%s: status %d, %s", args, status, stderr)
		}
		if <-node.readHasDeadline {
			t.Errorf("%s: the read has a deadline", args)
		}
	}
}

// slowReader takes a day before its end.
type slowReader struct{}

func (slowReader) Read([]byte) (int, error) {
	time.Sleep(24 * time.Hour)
	return 0, io.EOF
}

// TestImportWithoutLimit: an import may take a day. The last line of the file has an error, so that nothing is written.
func TestImportWithoutLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var stderr strings.Builder
		args := []string{"import", "-", "--endpoints", "unix:" + t.TempDir() + "/none.sock"} // the import ends before it needs a node
		program.Run(t.Context(), args, io.MultiReader(strings.NewReader("key,value\na,1\nb"), slowReader{}), io.Discard, &stderr, nil)
		if !strings.Contains(stderr.String(), "line 3") {
			t.Errorf("import says %q", &stderr)
		}
	})
}

// TestImportSurvivesOutage: an import waits for minutes while most nodes are down, and shows the reason.
func TestImportSurvivesOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := sim.Start(t, sim.Config{})
		defer c.Close()
		c.WaitReady(time.Minute, c.Names()...)
		cl := c.Connect("importer", client.Config{Timeout: cli.LongTimeout, ConnectTimeout: cli.DefaultTimeout}) // as in WithClientForAllKeys
		file, err := keyfile.Open("-", strings.NewReader("key,value\na,1\nb,2\n"), keyfile.Options{})
		if err != nil {
			t.Fatal(err)
		}

		c.Crash("n2")
		c.Crash("n3")
		var stderr strings.Builder
		a := &cli.App{Stdout: bufio.NewWriter(io.Discard), Stderr: &stderr}
		imported := make(chan error)
		go func() { imported <- importFile(t.Context(), a, cl, "-", file, new(importFlags)) }()
		time.Sleep(5 * time.Minute)

		c.StartNode("n2")
		if err := <-imported; err != nil {
			t.Errorf("import after an outage: %v", err)
		}
		if !strings.Contains(stderr.String(), "waiting for shard 1, 2 to elect a leader") {
			t.Errorf("import says %q", &stderr)
		}
	})
}
