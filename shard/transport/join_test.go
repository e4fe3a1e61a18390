package transport

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestNonMemberMayOnlyJoin: a node that is not in the cluster gets a response to CallJoin, and nothing else. LastHeard ignores
// its messages.
func TestNonMemberMayOnlyJoin(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := stubCluster(t, memoryNetwork{memnet.New()}, "new", "member")
		member := c.open("member", nil, func(cfg *Config) {
			cfg.Incarnation, cfg.ClusterID = 7, func() string { return "ours" }
			cfg.Verify = func(Peer) (peerpb.Refusal, error) {
				return peerpb.Refusal_REFUSAL_UNKNOWN, errors.New("never heard of it")
			}
			cfg.OnConnected = func(p Peer) { t.Errorf("met %s", p.Node) }
		})
		defer member.Close()
		member.HandleJoin(func(_ context.Context, from string, req []byte) ([]byte, error) {
			return append([]byte(from+" asks "), req...), nil
		})
		member.Handle(1, func(context.Context, string, []byte) ([]byte, error) {
			t.Error("a stranger was served")
			return nil, nil
		})
		stranger := c.open("new", nil, func(cfg *Config) { cfg.ClusterID = nil })
		defer stranger.Close()

		resp, from, err := stranger.CallJoin(t.Context(), "member", []byte("in?"))
		if err != nil || string(resp) != "new asks in?" || from.ClusterID != "ours" || from.Incarnation != 7 {
			t.Errorf("response %q of %+v, %v", resp, from, err)
		}
		if _, _, err := stranger.CallJoin(t.Context(), "member", make([]byte, 1<<20)); err == nil {
			t.Error("a stranger's request of 1 MiB was read")
		}
		var rejection *RejectedError
		if err := callOnce(t, stranger, "member"); !errors.As(err, &rejection) || rejection.Reason != peerpb.Refusal_REFUSAL_UNKNOWN {
			t.Errorf("a call of a stranger: %v", err)
		}
		if !member.LastHeard("new").IsZero() {
			t.Error("the stranger counts as heard")
		}
	})
}

// TestCallJoinReportsRejectingNode: a node that rejects a CallJoin still reports the cluster that it belongs to.
func TestCallJoinReportsRejectingNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := stubCluster(t, memoryNetwork{memnet.New()}, "a", "b")
		b := c.open("b", nil, func(cfg *Config) { cfg.ClusterID = func() string { return "theirs" } })
		defer b.Close()
		a := c.open("a", nil, func(cfg *Config) { cfg.ClusterID = func() string { return "ours" } })
		defer a.Close()

		_, from, err := a.CallJoin(t.Context(), "b", nil)
		var rejection *RejectedError
		if !errors.As(err, &rejection) || rejection.Reason != peerpb.Refusal_REFUSAL_FOREIGN_CLUSTER || from.ClusterID != "theirs" {
			t.Errorf("%+v, %v", from, err)
		}
	})
}

// TestCallJoinHonorsContext: CallJoin returns when its context is done.
func TestCallJoinHonorsContext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := stubCluster(t, memoryNetwork{memnet.New()}, "a", "b")
		b := c.open("b", nil, nil)
		defer b.Close()
		b.HandleJoin(func(ctx context.Context, _ string, _ []byte) ([]byte, error) {
			<-ctx.Done()
			return nil, ctx.Err()
		})
		a := c.open("a", nil, nil)
		defer a.Close()
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		began := time.Now()
		if _, _, err := a.CallJoin(ctx, "b", nil); err == nil || time.Since(began) > 2*time.Second {
			t.Errorf("%v after %v", err, time.Since(began))
		}
	})
}
