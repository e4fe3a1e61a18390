//nolint:staticcheck // tests deprecated names
package authz

import (
	"context"
	"net"
	"slices"
	"testing"
	"time"

	"google.golang.org/grpc/peer"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/secure/grpctls"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/twophase"
)

// An application that sets only Info.Issued still has its certificate checked against the time of revocation.
func TestDeprecatedIssued(t *testing.T) {
	issued := time.Unix(1e9, 0)
	g := newTestRules(kvdpb.AccessState_RIGHTS_ON)
	ctx := peer.NewContext(context.Background(), &peer.Peer{Addr: &net.TCPAddr{}, AuthInfo: grpctls.Info{Issued: issued}})
	if got := g.auth.Login(ctx).certificateIssued; !got.Equal(issued) {
		t.Errorf("the certificate counts as issued at %v, want %v", got, issued)
	}
}

// The deprecated constants are the steps that Config.OnTxnStep receives.
func TestDeprecatedTxnSteps(t *testing.T) {
	for _, step := range twophase.Steps {
		if !slices.Contains(shard.TxnSteps, shard.TxnStep(step)) {
			t.Errorf("shard.TxnSteps lacks %q", step)
		}
	}
	got := slices.DeleteFunc(append(slices.Clone(shard.TxnSteps), shard.StepCopied), shard.TxnStep.OfAnchor)
	if want := []shard.TxnStep{"prepare", "prepared", "resolve", "resolved", "copied"}; !slices.Equal(got, want) {
		t.Errorf("OfAnchor is false for %q, want %q", got, want)
	}
}
