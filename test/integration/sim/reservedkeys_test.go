package sim

import (
	"context"
	"errors"
	"io"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/release"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// The user's keys lie between the reserved ones. One is the first key after a queue.
var (
	keysOfUser   = []string{"a", "kvd/other", "once/mine", "queue/mine", "queue/{mail}0", "queued-at", "users/1", "{users}/2"}
	reservedKeys = []string{
		"barrier/{b}/1", "kvd/mirror", "once/{job}/done", "queue/eu/{shop}/x/1", "queue/{mail}/x/1", "queue/{mail}/x/2",
		"{consul/dc1}x", "{etcd/default}x", "{zookeeper/default}x",
	}
)

func putMixedKeys(t *testing.T, cl *client.Client) (revision uint64) {
	t.Helper()
	for _, key := range slices.Concat(keysOfUser, reservedKeys) {
		revision = put(t, cl, key, "v")
	}
	return revision
}

func wantKeysInCluster(t *testing.T, cl *client.Client, want []string) {
	t.Helper()
	got, err := listKeys(t.Context(), cl, "", client.IncludeReserved())
	if err != nil || !slices.Equal(got, slices.Sorted(slices.Values(want))) {
		t.Fatalf("the cluster has the keys %q (%v), want %q", got, err, want)
	}
}

// selectionReads are all the ways to read a selection. Each returns the keys in ascending order, or as many empty ones as it counts.
var selectionReads = map[string]func(context.Context, *client.Client, []client.SelectOption) ([]string, error){
	"range": func(ctx context.Context, cl *client.Client, keys []client.SelectOption) (got []string, err error) {
		for kv, err := range cl.Range(ctx, asRangeOptions(keys)...) {
			if err != nil {
				return nil, err
			}
			got = append(got, kv.Key)
		}
		return got, nil
	},
	"pages in reverse": func(ctx context.Context, cl *client.Client, keys []client.SelectOption) (got []string, err error) {
		for page := (client.Page{RangeInfo: client.RangeInfo{More: true}}); page.More && err == nil; {
			page, err = cl.RangePage(ctx, append(asRangeOptions(keys), client.Reverse(), client.Limit(1), client.PageToken(page.NextToken))...)
			for _, kv := range page.KVs {
				got = slices.Insert(got, 0, kv.Key)
			}
		}
		return got, err
	},
	"count": func(ctx context.Context, cl *client.Client, keys []client.SelectOption) ([]string, error) {
		res, err := cl.Count(ctx, asRangeOptions(keys)...)
		return make([]string, res.Count), err
	},
	"transaction": func(ctx context.Context, cl *client.Client, keys []client.SelectOption) (got []string, err error) {
		res, err := cl.Txn(ctx, client.Txn{Then: []client.Op{client.OpRange(asRangeOptions(keys)...), client.OpCount(keys...)}})
		if err != nil {
			return nil, err
		}
		for _, kv := range res.Results[0].KVs {
			got = append(got, kv.Key)
		}
		if int(res.Results[1].Count) != len(got) {
			return nil, errors.New("the count differs from the range")
		}
		return got, nil
	},
	// The commit validates the number of keys, so it fails forever if the compare has another scope than the read.
	"transact": func(ctx context.Context, cl *client.Client, keys []client.SelectOption) (got []string, err error) {
		_, err = cl.Transact(ctx, func(tx *client.Tx) error {
			got = nil
			for kv, err := range tx.Range(asRangeOptions(keys)...) {
				if err != nil {
					return err
				}
				got = append(got, kv.Key)
			}
			return tx.Delete("missing")
		})
		return got, err
	},
	"watch": func(ctx context.Context, cl *client.Client, keys []client.SelectOption) (got []string, err error) {
		end, err := cl.RangePage(ctx, client.IncludeReserved())
		opts := []client.WatchOption{client.FromRevision(2), client.Progress(time.Second)}
		for _, o := range keys {
			opts = append(opts, o)
		}
		for update, watchErr := range cl.Watch(ctx, opts...) {
			for _, event := range update.Events {
				got = append(got, event.KV.Key)
			}
			if watchErr != nil || update.Revision >= end.Revision {
				return slices.Sorted(slices.Values(got)), errors.Join(err, watchErr)
			}
		}
		return nil, ctx.Err()
	},
}

func asRangeOptions(keys []client.SelectOption) (opts []client.RangeOption) {
	for _, o := range keys {
		opts = append(opts, o)
	}
	return opts
}

// TestSelectionTakesWhatItNames: every read and delete of a range excludes reserved keys, unless the range lies inside a reserved
// prefix or asks for them.
func TestSelectionTakesWhatItNames(t *testing.T) {
	type options = []client.SelectOption
	selections := map[string]struct {
		keys options
		want []string
	}{
		"a short prefix":     {options{client.Prefix("q")}, keysOfUser[3:6]},
		"an open range":      {options{client.From("b")}, keysOfUser[1:]},
		"from inside":        {options{client.From("queue/{mail}/"), client.To("r")}, keysOfUser[4:6]},
		"up to inside":       {options{client.From("queue/"), client.To("queue/{mail}/x/2")}, keysOfUser[3:4]},
		"across two APIs":    {options{client.From("{consul/"), client.To("{etcd0")}, nil},
		"a queue":            {options{client.Prefix("queue/{mail}/")}, reservedKeys[4:6]},
		"all etcd keyspaces": {options{client.Prefix("{etcd/")}, reservedKeys[7:8]},
		"on request":         {options{client.Prefix("once"), client.IncludeReserved()}, []string{"once/mine", "once/{job}/done"}},
	}

	for name, s := range selections {
		t.Run(name, func(t *testing.T) {
			withSettledCluster(t, Config{Nodes: 1, Shards: 1 + 2*(len(name)%2)}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
				putMixedKeys(t, cl)
				for _, reader := range []*client.Client{cl, c.Connect("unary", client.Config{Unary: true})} {
					for way, read := range selectionReads {
						got, err := read(timeoutContext(t, time.Minute), reader, s.keys)
						if err != nil || len(got) != len(s.want) || (way != "count" && !slices.Equal(got, s.want)) {
							t.Errorf("%s: the selection took %q (%v), want %q", way, got, err, s.want)
						}
					}
				}

				res, err := cl.DeleteKeys(t.Context(), s.keys...)
				if err != nil || int(res.Deleted) != len(s.want) {
					t.Errorf("the delete reports %d keys (%v), want %d", res.Deleted, err, len(s.want))
				}
				isDeleted := func(key string) bool { return slices.Contains(s.want, key) }
				wantKeysInCluster(t, cl, slices.DeleteFunc(slices.Concat(keysOfUser, reservedKeys), isDeleted))
			})
		})
	}
}

// TestReservedKeysInTxnWithDelete: a transaction can delete a range and write a reserved key within its bounds, and its later
// operations see both.
func TestReservedKeysInTxnWithDelete(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 3}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		putMixedKeys(t, cl)
		res, err := cl.Txn(t.Context(), client.Txn{Then: []client.Op{
			client.OpDeleteRange(client.Prefix("q")),
			client.OpPut("queue/{mail}/x/3", nil, client.AllowReserved()),
			client.OpCount(client.Prefix("q")),
			client.OpCount(client.Prefix("q"), client.IncludeReserved()),
			client.OpRange(client.Prefix("queue/{mail}/")),
		}})
		noError(t, err)
		got := []int{int(res.Results[0].Count), int(res.Results[2].Count), int(res.Results[3].Count), len(res.Results[4].KVs)}
		if want := []int{3, 0, 4, 3}; !slices.Equal(got, want) {
			t.Errorf("the operations saw %v keys, want %v", got, want)
		}

		_, err = cl.Txn(t.Context(), client.Txn{Then: []client.Op{
			client.OpDeleteRange(client.Prefix("q")), client.OpPut("queue/{mail}/x/4", nil, client.AllowReserved()), client.OpPut("queued-at", nil),
		}})
		if !errors.Is(err, client.ErrInvalid) {
			t.Errorf("a put of a deleted key: got %v, want ErrInvalid", err)
		}
	})
}

// TestReservedKeysOverHTTP: the HTTP API follows the rule, and rejects an empty prefix or bound in a delete.
func TestReservedKeysOverHTTP(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 3}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		putMixedKeys(t, cl)
		if got := (keyedRequest{line: "GET keys?count_only"}).want(t, c, "n1", http.StatusOK).field("count"); got != strconv.Itoa(len(keysOfUser)) {
			t.Errorf("got a count of %s, want %d", got, len(keysOfUser))
		}
		for _, query := range []string{"prefix=", "start=", "start=a&end=", "start=&end=z", "prefix=&all=true"} {
			keyedRequest{line: "DELETE keys?" + query}.want(t, c, "n1", http.StatusBadRequest)
		}
		wantKeysInCluster(t, cl, slices.Concat(keysOfUser, reservedKeys))

		keyedRequest{line: "DELETE keys?end=r"}.want(t, c, "n1", http.StatusOK)
		keyedRequest{key: "rest", line: "DELETE keys?start=r"}.want(t, c, "n1", http.StatusOK)
		wantKeysInCluster(t, cl, reservedKeys)
		keyedRequest{key: "all", line: "DELETE keys?all=true"}.want(t, c, "n1", http.StatusOK)
		wantKeysInCluster(t, cl, nil)
	})
}

// TestScopeOfPlainRequests: the node applies the rule to requests that name no scope.
func TestScopeOfPlainRequests(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		putMixedKeys(t, cl)
		ctx, kv, header := t.Context(), c.KV("n1"), &kvdpb.Header{Shard: 1}
		stream, err := kv.Range(ctx, &kvdpb.RangeRequest{Header: header})
		noError(t, err)
		page, err := stream.Recv()
		if len(page.GetKvs()) != len(keysOfUser) || (err != nil && !errors.Is(err, io.EOF)) {
			t.Errorf("a range without a scope has %d keys (%v), want %d", len(page.GetKvs()), err, len(keysOfUser))
		}

		unbounded := &kvdpb.TxnOp{Op: &kvdpb.TxnOp_DeleteRange{DeleteRange: &kvdpb.DeleteRangeOp{}}}
		if _, err := kv.Txn(ctx, &kvdpb.TxnRequest{Then: []*kvdpb.TxnOp{unbounded}}); status.Code(err) != codes.InvalidArgument {
			t.Fatalf("a delete without bounds in a transaction: got %v, want it rejected", err)
		}
		if _, err := kv.DeleteRange(ctx, &kvdpb.DeleteRangeRequest{Header: header}); status.Code(err) != codes.InvalidArgument {
			t.Fatalf("a delete without bounds: got %v, want it rejected", err)
		}

		req := &kvdpb.DeleteRangeRequest{Header: header, Start: []byte("a"), Limit: 2}
		for more := true; more; {
			resp, err := kv.DeleteRange(ctx, req)
			noError(t, err)
			more = resp.More
			req.Start = resp.NextKey
		}
		wantKeysInCluster(t, cl, reservedKeys)
	})
}

// TestClientWithoutScopes: a Go client that predates scopes expects reserved keys in its ranges, and may be making a backup. It gets
// an error instead of a part of the keys. Ranges without reserved keys still work.
func TestClientWithoutScopes(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		putMixedKeys(t, cl)
		ctx, kv, header := metadata.AppendToOutgoingContext(t.Context(), "kvd-client", "1.4.0"), c.KV("n1"), &kvdpb.Header{Shard: 1}
		reads := map[string]func(start, end []byte) error{
			"range": func(start, end []byte) error {
				stream, err := kv.Range(ctx, &kvdpb.RangeRequest{Header: header, Start: start, End: end})
				noError(t, err)
				return errorOf(stream.Recv())
			},
			"txn": func(start, end []byte) error {
				op := &kvdpb.TxnOp{Op: &kvdpb.TxnOp_Range{Range: &kvdpb.RangeOp{Start: start, End: end}}}
				return errorOf(kv.Txn(ctx, &kvdpb.TxnRequest{Header: header, Then: []*kvdpb.TxnOp{op}}))
			},
			"watch": func(start, end []byte) error {
				stream, err := kv.Watch(ctx)
				noError(t, err)
				create := &kvdpb.WatchCreate{Watch: 1, Start: start, End: end}
				noError(t, stream.Send(&kvdpb.WatchRequest{Header: header, Request: &kvdpb.WatchRequest_Create{Create: create}}))
				resp, err := stream.Recv()
				if resp.GetError() != nil {
					return errors.New(resp.Error.Message)
				}
				return err
			},
		}
		for name, read := range reads {
			if err := read(nil, nil); err == nil || !strings.Contains(err.Error(), "upgrade it to "+release.Previous.String()) {
				t.Errorf("%s of all keys: got %v, want it rejected with the next step", name, err)
			}
			for _, bounds := range [][2]string{{"a", "b"}, {"queue/{", "queue/{\x00"}} {
				if err := read([]byte(bounds[0]), []byte(bounds[1])); err != nil {
					t.Errorf("%s of %q: got %v, want success", name, bounds, err)
				}
			}
		}
	})
}
