package keys

import (
	"context"
	"encoding/json"
	"io"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/clitest"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// unresponsiveNode is a node that accepts writes without a response, and later reports their outcome on request.
type unresponsiveNode struct {
	kvdpb.UnimplementedKVServer
	settled *kvdpb.SettleResponse // if nil, Settle does not respond either
}

func (*unresponsiveNode) Batch(s grpc.BidiStreamingServer[kvdpb.BatchRequest, kvdpb.BatchResponse]) error {
	<-s.Context().Done()
	return s.Context().Err()
}

func (*unresponsiveNode) Range(_ *kvdpb.RangeRequest, s grpc.ServerStreamingServer[kvdpb.RangeResponse]) error {
	return s.Send(&kvdpb.RangeResponse{Header: &kvdpb.ResponseHeader{Revision: 2, Epoch: 1, Shard: 1}})
}

func (n *unresponsiveNode) Settle(ctx context.Context, _ *kvdpb.SettleRequest) (*kvdpb.SettleResponse, error) {
	if n.settled == nil {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	return n.settled, nil
}

// TestSettleAfterTimeout: a write that times out ends with its actual result, or with the exit status for an unknown
// outcome.
func TestSettleAfterTimeout(t *testing.T) {
	header := &kvdpb.ResponseHeader{Revision: 9, Epoch: 1, Shard: 1}
	done := &kvdpb.SettleResponse{Header: header, Result: &kvdpb.WriteResult{Revision: 7, Deleted: 1}}
	void := &kvdpb.SettleResponse{Header: header, Void: true}
	exists := &kvdpb.SettleResponse{Header: header, Result: &kvdpb.WriteResult{Error: &kvdpb.Error{Reason: kvdpb.Reason_REASON_CONDITION_FAILED, Revision: 5}}}
	otherwise := &kvdpb.SettleResponse{Header: header, Result: &kvdpb.WriteResult{Revision: 7}, Otherwise: true}

	for _, c := range []struct {
		args, stdin string
		settled     *kvdpb.SettleResponse
		status      int
		stdout      string
		says        string
	}{
		{"put k v", "", done, cli.ExitOK, "7\n", ""},
		{"put k v", "", void, cli.ExitFailed, "", "nothing was written"},
		{"put k v --create-only", "", exists, cli.ExitConditionFailed, "", "the key already exists"},
		{"put k v --create-only", "", nil, cli.ExitOutcomeUnknown, "", "outcome unknown"},
		{"del k", "", done, cli.ExitOK, "deleted 1\n", ""},
		{"txn", "\nput k v\n", done, cli.ExitOK, "succeeded, revision 7\nput k\n", ""},
		{"txn", "\nput k v\n", otherwise, cli.ExitConditionFailed, "a compare did not hold, revision 7\n", "else branch"},
		{"txn", "\ndel k\n", done, cli.ExitOutcomeUnknown, "", "do not retry it"},
		{"txn", "\ndel k\n", void, cli.ExitFailed, "", "nothing was written"},
	} {
		t.Run(c.args, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				node := &unresponsiveNode{settled: c.settled}
				addr := clitest.StartNode(t, func(s *grpc.Server) { kvdpb.RegisterKVServer(s, node) })

				args := append(strings.Fields(c.args), "--timeout", "200ms", "--endpoints", addr)
				var out, errs strings.Builder
				status := program.Run(t.Context(), args, strings.NewReader(c.stdin), &out, &errs, nil)
				if status != c.status || out.String() != c.stdout || !strings.Contains(errs.String(), c.says) {
					t.Errorf("settled as %v: status %d, stdout %q, stderr %q", c.settled, status, &out, &errs)
				}
			})
		})
	}
}

// TestErrorsAsJSON: with -o json, errors are objects with the reasons of the HTTP API.
func TestErrorsAsJSON(t *testing.T) {
	for _, c := range []struct {
		err    error
		reason string
	}{
		{&client.Error{Op: "get", Key: "k", Err: client.ErrNotFound}, "not_found"},
		{cli.Usagef("no"), "invalid"},
		{errNoKeys, "not_found"},
		{client.ErrUnavailable, "unavailable"},
		{&existsError{&client.ConditionError{Revision: 7}}, "condition_failed"},
	} {
		var stderr strings.Builder
		failing := cli.Group{Outcomes: outcomes, Commands: func(*cli.App) []*cobra.Command {
			return []*cobra.Command{{Use: "get", RunE: func(*cobra.Command, []string) error { return c.err }}}
		}}
		cli.Program{Groups: []cli.Group{failing}}.Run(t.Context(), []string{"get", "-o", "json"}, nil, io.Discard, &stderr, nil)

		var got struct {
			Error struct {
				Reason, Message, Advice string
				Revision                uint64
			}
		}
		if err := json.Unmarshal([]byte(stderr.String()), &got); err != nil {
			t.Fatalf("%v: %q: %v", c.err, &stderr, err)
		}
		if e := got.Error; e.Reason != c.reason || e.Message != c.err.Error() || e.Advice == "" || (e.Revision == 7) != (c.reason == "condition_failed") {
			t.Errorf("%v: %+v", c.err, e)
		}
	}

	for _, args := range []string{"get a -o json --frobnicate", "get a --frobnicate -o json", "get a --timeout soon --output=json"} {
		if status, _, stderr := clitest.Run(t, program, strings.Fields(args)...); status != cli.ExitUsage ||
			!strings.HasPrefix(stderr, `{"error":{"reason":"invalid",`) {
			t.Errorf("kvctl %s: status %d, %s", args, status, stderr)
		}
	}
}

// TestAdviceForExistingKey: a put that may only create a key does not get the advice for other failed conditions.
func TestAdviceForExistingKey(t *testing.T) {
	advice := program.Advice("kvctl put", &existsError{&client.ConditionError{Revision: 7}})
	if !strings.Contains(advice, "choose another") || strings.Contains(advice, "retry with") {
		t.Errorf("advice is %q, want to choose another key", advice)
	}
	if got := program.ExitStatus(&existsError{&client.ConditionError{Revision: 7}}); got != cli.ExitConditionFailed {
		t.Errorf("exit status of a key that exists: %d", got)
	}
}
