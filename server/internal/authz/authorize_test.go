package authz

import (
	"testing"

	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard/access"
)

// TestTxnNeedsWholeRange: each range in a transaction requires a permission on all of its keys, not only on the first.
// Otherwise a user could count, read or delete the keys of others.
func TestTxnNeedsWholeRange(t *testing.T) {
	start := []byte("shop/")
	g := newTestRules(kvdpb.AccessState_RIGHTS_ON)
	g.rules = access.NewRules(access.NewRecords(1, &kvdpb.AccessRecords{
		State: &kvdpb.AccessState{Rights: kvdpb.AccessState_RIGHTS_ON},
		Roles: []*kvdpb.Role{{Name: "shop", Grants: []*kvdpb.Grant{{Kind: ReadGrant, Prefix: start}, {Kind: writeGrant, Prefix: start}}}},
		Users: []*kvdpb.User{{Name: "cart", Id: 2, Roles: []string{"shop"}}},
	}))
	caller := g.auth.Caller(callContext(secure.Identity{User: "cart"}))

	for end, wantAllowed := range map[string]bool{"shop/m": true, "shop0": true, "shop0\x00": false, "stock0": false, "": false} {
		unchanged := &kvdpb.Compare{Key: start, Target: &kvdpb.Compare_Unchanged{Unchanged: &kvdpb.Unchanged{End: []byte(end)}}}
		read := &kvdpb.TxnOp{Op: &kvdpb.TxnOp_Range{Range: &kvdpb.RangeOp{Start: start, End: []byte(end)}}}
		remove := &kvdpb.TxnOp{Op: &kvdpb.TxnOp_DeleteRange{DeleteRange: &kvdpb.DeleteRangeOp{Start: start, End: []byte(end)}}}

		for name, req := range map[string]*kvdpb.TxnRequest{
			"compare":     {Compares: []*kvdpb.Compare{unchanged}},
			"read":        {Then: []*kvdpb.TxnOp{read}},
			"delete":      {Then: []*kvdpb.TxnOp{remove}},
			"else read":   {Otherwise: []*kvdpb.TxnOp{read}},
			"else delete": {Otherwise: []*kvdpb.TxnOp{remove}},
		} {
			if err := caller.AuthorizeTxn(req); (err == nil) != wantAllowed {
				t.Errorf("%s up to %q: got error %v, want allowed=%t", name, end, err, wantAllowed)
			}
		}
	}
}
