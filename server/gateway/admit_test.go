package gateway

import (
	"encoding/json"
	"math/rand/v2"
	"testing"
)

// The estimate counts each element and member, whatever the strings contain.
func FuzzDecodedJSONBytes(f *testing.F) {
	random := rand.New(rand.NewPCG(1, 2))
	for range 100 {
		text := make([]byte, random.IntN(12))
		for i := range text {
			text[i] = `"\,[]{}<`[random.IntN(8)]
		}
		f.Add(string(text))
	}

	f.Fuzz(func(t *testing.T, text string) {
		if got, _ := decodedJSONBytes([]byte(text)); got > len(text)*jsonElementBytes {
			t.Errorf("got %d bytes for %q", got, text)
		}
		data, _ := json.Marshal([]any{text, map[string]any{text: []any{nil, 0}, text + "a": text}, text})
		got, _ := decodedJSONBytes(data)
		if want := 5*jsonElementBytes + 2*jsonMemberBytes; got != want {
			t.Errorf("%s: got %d bytes, want %d", data, got, want)
		}
	})
}
