package client

import (
	"encoding/base64"
	"encoding/binary"
	"hash/crc32"
	"reflect"
	"testing"

	"github.com/kvd-io/kvd/test/harness/bounded"
)

// FuzzParseToken: callers may change a page token before they send it back. parsePageToken either rejects it, or returns a
// token that stays the same when it is encoded and parsed again. Each input is parsed as it is, and also with a valid
// version, fingerprint and checksum, which a fuzzer would hardly ever find.
func FuzzParseToken(f *testing.F) {
	const sum = 0x01020304
	f.Add([]byte(pageToken{lastKey: "key", revisions: map[uint32]uint64{1: 7, 2: 1 << 52}}.encode(sum)))
	f.Add([]byte("\x03key\x01\x07"))
	f.Add([]byte{0xff, 0xff, 0xff, 0xff, 0x0f})
	f.Add([]byte{})

	f.Fuzz(func(t *testing.T, data []byte) {
		sealed := binary.BigEndian.AppendUint32([]byte{pageTokenVersion}, sum)
		sealed = append(sealed, data...)
		sealed = binary.BigEndian.AppendUint32(sealed, crc32.Checksum(sealed, castagnoli))

		for _, text := range []string{string(data), base64.RawURLEncoding.EncodeToString(sealed)} {
			var tok pageToken
			var err error
			bounded.CheckAllocation(t, 1<<20+100*len(text), func() { tok, err = parsePageToken(text, sum) })
			if err != nil {
				continue
			}
			if reparsed, err := parsePageToken(tok.encode(sum), sum); err != nil || !reflect.DeepEqual(reparsed, tok) {
				t.Fatalf("token %q is %+v, encoded again %+v, %v", text, tok, reparsed, err)
			}
			if _, err := parsePageToken(tok.encode(sum), sum+1); err == nil {
				t.Fatal("the token of another range is taken")
			}
		}
	})
}
