package replica

import (
	"testing"

	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/proto/logpb"
)

// TestWriteSet: a read waits for the entries that may write its keys, and for few others.
func TestWriteSet(t *testing.T) {
	key := func(s string) []conflict.Access { return []conflict.Access{conflict.Key([]byte(s), false)} }
	put := func(s string) *logpb.Command {
		return &logpb.Command{Op: &logpb.Command_Put{Put: &logpb.Put{Key: []byte(s)}}}
	}
	txn := &logpb.Txn{Then: newPutWrites([]byte("then")), Otherwise: newPutWrites([]byte("else"))}
	part := &logpb.Txn{Then: []*logpb.Write{{Op: &logpb.Write_Delete{Delete: &logpb.Delete{Key: []byte("prepared")}}}}}

	var writes writeSet
	writes.addCommand(put("a"))
	writes.addCommand(&logpb.Command{Op: &logpb.Command_Txn{Txn: txn}})
	writes.addCommand(&logpb.Command{Op: &logpb.Command_Prepare{Prepare: &logpb.Prepare{Txn: part}}})
	writes.addCommand(&logpb.Command{Op: &logpb.Command_Delete{Delete: &logpb.Delete{Key: []byte("deleted")}}})
	writes.addCommand(&logpb.Command{Op: &logpb.Command_Forget{}})
	for _, read := range [][]conflict.Access{nil, key("a"), key("then"), key("else"), key("prepared"), key("deleted"), {conflict.Range([]byte("x"), nil, false)}} {
		if !writes.mayWrite(read) {
			t.Errorf("no wait for a read of %v", read)
		}
	}

	falsePositives := 0
	for i := range 1000 {
		if writes.mayWrite(key(string(rune('0' + i)))) {
			falsePositives++
		}
	}
	if falsePositives > 20 {
		t.Errorf("%d of 1,000 other keys are waited for", falsePositives)
	}

	var other writeSet
	other.addCommand(&logpb.Command{Op: &logpb.Command_Forget{}})
	if other.mayWrite([]conflict.Access{conflict.Range(nil, nil, false)}) {
		t.Error("an entry that writes nothing is waited for")
	}
	other.addCommand(&logpb.Command{Op: &logpb.Command_DeleteRange{DeleteRange: &logpb.DeleteRange{}}})
	if !other.mayWrite(key("a")) {
		t.Error("no reader waits for the deletion of a range")
	}

	var slots writeSet
	slots.addCommand(&logpb.Command{Op: &logpb.Command_Prepare{Prepare: &logpb.Prepare{Txn: &logpb.Txn{}, Slots: []byte{1}}}})
	if !slots.mayWrite(key("a")) {
		t.Error("no reader waits until slots are given up")
	}
}
