package client

import (
	"context"
	"errors"
	"testing"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestUndeliveredPage: if an attempt ends while a page waits for the consumer, the next attempt fetches the page
// again.
func TestUndeliveredPage(t *testing.T) {
	for _, reverse := range []bool{false, true} {
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		f := &fetch{opts: &rangeOptions{reverse: reverse}, start: []byte("a"), end: []byte("z"), remaining: 5, pages: make(chan fetchedPage)}
		page := &kvdpb.RangeResponse{Revision: 7, Kvs: []*kvdpb.KeyValue{{Key: []byte("k")}}}

		if err := f.deliver(ctx, page); !errors.Is(err, context.Canceled) {
			t.Fatalf("accept: %v", err)
		}
		if string(f.start) != "a" || string(f.end) != "z" || f.remaining != 5 {
			t.Errorf("reverse %v: the next attempt requests [%s, %s), %d keys", reverse, f.start, f.end, f.remaining)
		}

		f.pages = make(chan fetchedPage, 1)
		if err := f.deliver(t.Context(), page); err != nil {
			t.Fatal(err)
		}
		if (!reverse && string(f.start) != "k\x00") || (reverse && string(f.end) != "k") || f.remaining != 4 || f.revision != 7 {
			t.Errorf("reverse %v: after a page the next attempt requests [%q, %q), %d keys", reverse, f.start, f.end, f.remaining)
		}
	}
}

// TestValuesKeepNoMessage: if a caller keeps a small value, the message in which it arrived does not stay in memory.
func TestValuesKeepNoMessage(t *testing.T) {
	message := make([]byte, 256<<10)
	pb := &kvdpb.KeyValue{Key: message[:1], Value: message[1:2]}
	if kv := newKeyValue(pb, ""); cap(kv.Value) > 16 || &kv.Value[0] == &pb.Value[0] {
		t.Error("the value is a part of the message")
	}
}

// TestNoCopy: only a range with NoCopy in the executed branch shares the message, and appending to a value leaves the next
// key intact.
func TestNoCopy(t *testing.T) {
	txn := Txn{Then: []Op{OpRange(NoCopy())}, Else: []Op{OpRange()}}
	for _, succeeded := range []bool{true, false} {
		message := []byte("a1b2")
		kvs := []*kvdpb.KeyValue{{Key: message[0:1], Value: message[1:2]}, {Key: message[2:3], Value: message[3:4]}}
		got := txn.newResult(&kvdpb.TxnResponse{Succeeded: succeeded, Results: []*kvdpb.TxnResult{{Kvs: kvs}}}).Results[0].KVs
		if shared := &got[0].Value[0] == &message[1]; shared != succeeded {
			t.Errorf("succeeded %v: the value shares the message: got %v, want %v", succeeded, shared, succeeded)
		}
		got[0].Value = append(got[0].Value, 'x')
		if got[1].Key != "b" {
			t.Errorf("succeeded %v: the second key is %q, want b", succeeded, got[1].Key)
		}
	}
}
