package grpcapi

import (
	"strings"
	"testing"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestLostResultNamesItsRevision: a result that does not fit can be read at the revision that its error names.
func TestLostResultNamesItsRevision(t *testing.T) {
	for modRevision, want := range map[uint64]string{40: "revision 99", 100: "revision 100"} {
		results := []*kvdpb.TxnResult{{Kv: &kvdpb.KeyValue{ModRevision: modRevision}}}
		got := mergeResults(new(kvdpb.TxnOp), results, new(0), 100).Error.GetMessage()
		if !strings.HasSuffix(got, want) {
			t.Errorf("version of revision %d: got %q, want %q", modRevision, got, want)
		}
	}
}
