package web

import (
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/server/gateway"
)

// TestStreamedTxnResult: a streamed result has the same bytes as one that is encoded at once.
func TestStreamedTxnResult(t *testing.T) {
	txn, err := jsonapi.ParseTxn([]byte(`{"then":[{"get":{"key":"a"}},{"get":{"key":"missing"}},{"put":{"key":"b","text":"","prev":true}},
		{"range":{"prefix":"a"}},{"range":{"prefix":"a","keys_only":true}},{"range":{"prefix":"none"}},{"range":{"prefix":"lost"}}]}`))
	if err != nil {
		t.Fatal(err)
	}
	kvs := []client.KeyValue{{Key: "a[", Value: []byte(`<["]>`)}, {Key: "a\xff", Value: []byte{0xff}}}
	results := []client.OpResult{{KV: &kvs[0]}, {}, {KV: &kvs[1]}, {KVs: kvs, More: true}, {KVs: kvs, Count: 5}, {}, {Err: client.ErrAnswerLost}}
	var ops []jsonapi.ExecutedOp
	for i, op := range txn.Then {
		ops = append(ops, jsonapi.ExecutedOp{Op: op, Result: results[i]})
	}
	res := client.TxnResult{Succeeded: true, Revision: 7}

	recorder := httptest.NewRecorder()
	request := httptest.NewRequestWithContext(t.Context(), http.MethodPost, "/v1/txn", http.NoBody)
	c := &call{Exchange: gateway.NewMemory(nil /* budget */, "http").NewExchange(recorder, request, nil /* slots */)}
	defer c.Release()
	c.streamTxnResult(res, ops, jsonapi.ValueForm{Defer: c.values.add})

	if got, want := recorder.Body.String(), string(encodeJSON(jsonapi.NewTxnResult(res, ops, jsonapi.ValueForm{}))); got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}
