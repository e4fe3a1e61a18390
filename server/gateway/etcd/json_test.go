package etcd

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// TestNestedJSON: transactions can be nested as deeply in JSON as with gRPC. Deeper ones are rejected, and need no more
// stack.
func TestNestedJSON(t *testing.T) {
	for levels, want := range map[int]bool{maxTxnOps: true, maxTxnOps + 2: false, 100_000: false} {
		text := strings.Repeat(`{"success":[{"requestTxn":`, levels) + "{}" + strings.Repeat("}]}", levels)
		err := jsonMessageDecoder{json.NewDecoder(strings.NewReader(text))}.decodeSingle(new(etcdpb.TxnRequest))
		if (err == nil) != want {
			t.Errorf("%d levels: %.200v", levels, err)
		}
	}
}

// TestRoundedStart: if Lua has rounded the start of a watch, the watch starts at the original revision or shortly
// before.
func TestRoundedStart(t *testing.T) {
	rng := seeded.Rand(t)
	for range 1000 {
		want := 1<<49 + rng.Int64N(1<<53-1<<49)
		text := fmt.Sprintf(`{"create_request":{"key":"aw==","start_revision":%.14g}}`, float64(want))
		var req etcdpb.WatchRequest
		if err := (jsonMessageDecoder{json.NewDecoder(strings.NewReader(text))}).decodeNext(&req); err != nil {
			t.Fatal(err)
		}
		if got := req.GetCreateRequest().StartRevision; got > want || got < want-100 {
			t.Fatalf("%s begins at %d, want %d or slightly earlier", text, got, want)
		}
	}
}

// FuzzJSON: any input leads to a message or an error, and each message can be decoded from its own JSON.
func FuzzJSON(f *testing.F) {
	f.Add(`{"compare":[{"target":"CREATE","create_revision":"0","key":"Zm9v"}],"success":[{"request_put":{"key":"Zm9v"}}]}`)
	f.Add(`{"failure":[{"requestRange":{"key":"","limit":1e3}}],"x":[{}]}{}`)
	f.Fuzz(func(t *testing.T, text string) {
		var first, second etcdpb.TxnRequest
		if (jsonMessageDecoder{json.NewDecoder(strings.NewReader(text))}).decodeSingle(&first) != nil {
			return
		}
		data, err := jsonMarshalOptions.Marshal(&first)
		if err != nil {
			t.Fatal(err)
		}
		if err := (jsonMessageDecoder{json.NewDecoder(strings.NewReader(string(data)))}).decodeSingle(&second); err != nil || !proto.Equal(&first, &second) {
			t.Errorf("%q becomes %s, and that %v: %v", text, data, &second, err)
		}
	})
}
