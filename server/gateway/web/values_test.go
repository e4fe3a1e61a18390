package web

import (
	"bytes"
	"encoding/base64"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

// TestDeferredValues: values that are encoded while they are sent have the same bytes as those of package json. With ValueForm.Once,
// none takes more than its base64.
func TestDeferredValues(t *testing.T) {
	for _, piece := range []string{"a", "aé€😀", `"\`, "<\n>ab", "\x01", "\u2028a", "\xff"} {
		for _, count := range []int{0, 1, valuePieceBytes, sendBufferBytes + 1} {
			kv := client.KeyValue{Key: "k", Value: []byte(strings.Repeat(piece, count))}
			for _, form := range []jsonapi.ValueForm{{}, {Once: true}, jsonapi.AllFields} {
				want := encodeJSON(jsonapi.NewKeyValue(kv, true /* withValue */, form))

				var got bytes.Buffer
				w := valueWriter{out: &got}
				form.Defer = w.add
				_, _ = w.Write(encodeJSON(jsonapi.NewKeyValue(kv, true /* withValue */, form)))
				if err := w.flush(); err != nil || !bytes.Equal(got.Bytes(), want) {
					t.Errorf("%d times %q: got %.200s and error %v, want %.200s", count, piece, &got, err, want)
				}

				const otherFieldBytes = 100
				if limit := base64.StdEncoding.EncodedLen(len(kv.Value)) + otherFieldBytes; form.Once && got.Len() > limit {
					t.Errorf("%d times %q: got %d bytes, want at most %d", count, piece, got.Len(), limit)
				}
			}
		}
	}
}
