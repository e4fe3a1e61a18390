package sim

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/limits"
)

// A user who may only create keys gets a compare for each put, which doubles the keys in the log entry. The transaction is
// rejected if that entry could not be replicated, and the shard keeps accepting writes.
func TestLargeCreateOnlyTxn(t *testing.T) {
	withSettledCluster(t, Config{Shards: 1}, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
		admin := c.EnableAccessControl(t.Context())
		creator := newUser(t, c, admin, "creator", client.Permission{Kind: "create"})
		puts := make([]client.Op, client.MaxTxnBytes/client.MaxKeySize)
		for i := range puts {
			puts[i] = client.OpPut(fmt.Sprintf("%0*d", client.MaxKeySize, i), nil)
		}

		_, err := creator.Txn(timeoutContext(t, 5*time.Second), client.Txn{Then: puts})
		if !errors.Is(err, client.ErrMessageTooLarge) {
			t.Errorf("got %v, want ErrMessageTooLarge", err)
		}
		_, err = admin.Put(timeoutContext(t, time.Minute), "key", nil)
		noError(t, err)

		_, err = creator.Txn(t.Context(), client.Txn{Then: puts[:len(puts)*7/8]})
		noError(t, err)
	})
}

// An import that fits into a gRPC message, but not into a peer message, is rejected and does not block the shard.
func TestImportAtMessageLimit(t *testing.T) {
	withSettledCluster(t, Config{Shards: 1}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		leader := awaitLeader(t, c, "key", c.Names()...)
		req := &kvdpb.ImportRequest{Header: &kvdpb.Header{Shard: 1}}
		for i := range limits.MaxMessageBytes / limits.MaxValueBytes {
			req.Versions = append(req.Versions, &kvdpb.KeyValue{
				Key:            fmt.Append(nil, i),
				Value:          make([]byte, limits.MaxValueBytes),
				CreateRevision: 1,
				ModRevision:    1,
				Version:        1,
			})
		}
		excess := proto.Size(req) - limits.MaxMessageBytes
		req.Versions[0].Value = req.Versions[0].Value[excess:]

		noError(t, cl.Admin().BeginRestore(t.Context(), 2))
		_, err := kvdpb.NewBackupClient(c.Conn(leader)).Import(timeoutContext(t, 5*time.Second), req)
		if status.Code(err) != codes.InvalidArgument {
			t.Errorf("got %v, want InvalidArgument", err)
		}
		noError(t, cl.Admin().FinishRestore(timeoutContext(t, time.Minute)))
	})
}
