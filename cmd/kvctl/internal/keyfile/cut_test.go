package keyfile_test

import (
	"bytes"
	"encoding/base64"
	"encoding/csv"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/keyfile"
	"github.com/kvd-io/kvd/internal/archive/line"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// TestTruncatedFiles: a truncated file never yields a key or value that the complete file does not have. It is an
// error, unless it ends after a complete line. A CSV file without the column base64 may lack the last line end, which
// is only mentioned in a note.
func TestTruncatedFiles(t *testing.T) {
	rng := seeded.Rand(t)
	pieces := []string{"a", "true", "\"", ",", "\n", "\x00", "\xff", "é", " ", "=", "\t", "[", "{\"key\":\"a\",\"text\":\"\"}"}
	var keys []line.KeyVersion
	for i := range 50 {
		value := "v"
		for range rng.IntN(6) {
			value += pieces[rng.IntN(len(pieces))]
		}
		keys = append(keys, line.KeyVersion{Key: fmt.Sprintf("é/%d", i), Value: []byte(value), CreateRevision: 1 << 50, ModRevision: 1 << 50, Version: 1})
	}

	for _, format := range []struct {
		name  string
		data  []byte
		lines bool // a file that was truncated after a complete line counts as complete
	}{
		{"x.jsonl", encodeFile(t, "x.jsonl", keys), true},
		{"x.csv", encodeFile(t, "x.csv", keys), true},
		{"x.jsonl.gz", encodeFile(t, "x.jsonl.gz", keys), false},
		{"x.csv.zst", encodeFile(t, "x.csv.zst", keys), false},
		{"plain.csv", plainCSV(t, keys), true},
		{"consul", marshal(t, convertKeys(keys, func(l line.KeyVersion) any {
			return map[string]any{"key": l.Key, "flags": 0, "value": l.Value}
		})), false},
		{"etcdctl get -w json", marshal(t, map[string]any{"header": map[string]any{"revision": 9}, "kvs": convertKeys(keys, etcdKey), "count": len(keys)}), false},
		{"jq .kvs", marshal(t, convertKeys(keys, etcdKey)), false},
		{"jq .kvs[]", bytes.Join(marshalLines(t, convertKeys(keys, etcdKey)), []byte("\n")), true},
	} {
		complete, err := readAll(format.data)
		if err != nil || len(complete) != len(keys) {
			t.Fatalf("%s has %d keys, %v", format.name, len(complete), err)
		}
		for i, k := range keys {
			if format.name != "plain.csv" && complete[i] != k.Key+"="+string(k.Value) {
				t.Errorf("%s: %q, want %q=%q", format.name, complete[i], k.Key, k.Value)
			}
		}

		for range 100 {
			offset := rng.IntN(len(format.data))
			got, err := readAll(format.data[:offset])
			if err == nil && !format.lines {
				t.Errorf("%s, cut at byte %d of %d: no error", format.name, offset, len(format.data))
			}
			for i, k := range got {
				if k != complete[i] {
					t.Errorf("%s, cut at byte %d of %d: %q, in the whole file %q", format.name, offset, len(format.data), k, complete[i])
				}
			}
		}
	}
}

// readAll returns the keys of a file, and an error or a note.
func readAll(data []byte) (entries []string, err error) {
	f, err := keyfile.Open("-", bytes.NewReader(data), keyfile.Options{})
	if err != nil {
		return nil, err
	}
	for e, err := range f.Entries() {
		if err != nil {
			return entries, err
		}
		entries = append(entries, e.Key+"="+string(e.Value))
	}
	// The random values may end with a space, which is no sign of truncation.
	notes := slices.DeleteFunc(f.Notes(), func(note string) bool { return strings.Contains(note, "trailing spaces") })
	if len(notes) > 0 {
		return entries[:len(entries)-1], fmt.Errorf("%s", notes)
	}
	return entries, nil
}

func encodeFile(t *testing.T, name string, keys []line.KeyVersion) []byte {
	t.Helper()
	var b bytes.Buffer
	w, err := keyfile.NewWriter(&b, name, "")
	if err != nil {
		t.Fatal(err)
	}
	for i := range keys {
		if err := w.Add(&keys[i]); err != nil {
			t.Fatal(err)
		}
	}
	if err := w.Close(); err != nil {
		t.Fatal(err)
	}
	return b.Bytes()
}

func plainCSV(t *testing.T, keys []line.KeyVersion) []byte {
	t.Helper()
	var b bytes.Buffer
	w := csv.NewWriter(&b)
	if err := w.Write([]string{"key", "value"}); err != nil {
		t.Fatal(err)
	}
	for _, k := range keys {
		if err := w.Write([]string{k.Key, strings.ToValidUTF8(string(k.Value), "")}); err != nil {
			t.Fatal(err)
		}
	}
	w.Flush()
	return b.Bytes()
}

func etcdKey(l line.KeyVersion) any {
	return struct {
		Key            string `json:"key"`
		CreateRevision int64  `json:"create_revision"`
		Value          []byte `json:"value,omitempty"`
	}{base64.StdEncoding.EncodeToString([]byte(l.Key)), 2, l.Value}
}

func convertKeys(keys []line.KeyVersion, to func(line.KeyVersion) any) (converted []any) {
	for _, k := range keys {
		converted = append(converted, to(k))
	}
	return converted
}

func marshalLines(t *testing.T, objects []any) (lines [][]byte) {
	t.Helper()
	for _, o := range objects {
		lines = append(lines, marshal(t, o))
	}
	return lines
}

func marshal(t *testing.T, v any) []byte {
	t.Helper()
	data, err := json.Marshal(v)
	if err != nil {
		t.Fatal(err)
	}
	return data
}
