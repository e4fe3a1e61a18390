package keyfile_test

import (
	"bytes"
	"compress/gzip"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"golang.org/x/text/encoding/charmap"
	"golang.org/x/text/encoding/unicode"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/keyfile"
	"github.com/kvd-io/kvd/internal/archive/line"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

const noHeader = ": expected a header row with key and value columns; " +
	"the supported formats are CSV, JSON Lines, Consul exports, etcd snapshots and the output of 'etcdctl get -w json'"

// readKeys returns the keys of a file as "key=value key=value", followed by the notes or the error.
func readKeys(t *testing.T, data string, o keyfile.Options) string {
	t.Helper()
	name := filepath.Join(t.TempDir(), "file")
	if err := os.WriteFile(name, []byte(data), 0o600); err != nil {
		t.Fatal(err)
	}
	f, err := keyfile.Open(name, nil, o)
	if err != nil {
		return err.Error()
	}

	var got []string
	for e, err := range f.Entries() {
		if err != nil {
			return strings.ReplaceAll(err.Error(), name, "FILE")
		}
		leased := ""
		if e.Leased {
			leased = "(leased)"
		}
		if e.Flags != 0 {
			leased = fmt.Sprintf("(flags %d)", e.Flags)
		}
		got = append(got, fmt.Sprintf("%d:%s=%s%s", e.Line, e.Key, e.Value, leased))
	}
	return strings.Join(append(got, f.Notes()...), " ")
}

// TestPaddedCSV: spaces around keys and values are never imported silently, unless kvctl export has written them.
func TestPaddedCSV(t *testing.T) {
	for data, want := range map[string]string{
		"key      , value\napp/port , 8080\n": `FILE: line 2: the key "app/port " is padded with spaces, as is the header`,
		"key, value\na, 1\n":                  `FILE: line 2: the value " 1" is padded`,
		"key ;value\na;1\nb ;2\n":             `FILE: line 3: the key "b " is padded`,
		"key,value \na,1\u00a0\n":             `FILE: line 2: the value "1\u00a0" is padded`,
		"key,\tvalue\na,\t1\n":                `FILE: line 2: the value "\t1" is padded`,
		"key, value\na, \"x, y\"\n":           `FILE: line 2, column 4: bare " in non-quoted-field: remove any spaces before the opening quote`,
		"key,value\na, 1\nb, 2\n":             `2:a= 1 3:b= 2 line 2: the value " 1" has leading or trailing spaces`,
		"key,value,base64\na , 1,\n":          `2:a = 1 line 2: the key "a " has leading or trailing spaces`,
		"key,value,base64\na,1 \n":            `2:a=1  line 2: the value "1 " has leading or trailing spaces`,
		" key,value\n a,1\n":                  `2: a=1 line 2: the key " a" has leading or trailing spaces`,
	} {
		if got := readKeys(t, data, keyfile.Options{}); !strings.HasPrefix(got, want) {
			t.Errorf("%q: got %q, want it to begin with %q", data, got, want)
		}
	}

	for data, want := range map[string]string{
		"key, value\na,1 2\n":            "2:a=1 2",
		"key,value\na,\"1\n\"\n":         "2:a=1\n",
		"key,value,base64\na ,\" 1\",\n": "2:a = 1",
	} {
		if got := readKeys(t, data, keyfile.Options{}); got != want {
			t.Errorf("%q: got %q, want %q", data, got, want)
		}
	}
}

// TestLeadingComments: comments at the beginning of a file change neither its format nor its line numbers.
func TestLeadingComments(t *testing.T) {
	const object = `{"key":"a","text":"1"}`
	for _, c := range []struct{ data, format, want string }{
		{"# exported today\n" + object + "\n", "", "2:a=1"},
		{"# exported today\n" + object + "\n", keyfile.JSONLines, "2:a=1"},
		{"// one\r\n\r\n// \"two\"\r\n[\r\n" + object + "]\r\n", "", "5:a=1"},
		{"/* one\n * two **/ " + object, "", "2:a=1"},
		{"# " + object + "\n" + `{"kvs":[{"key":"b","text":"2"}]}`, "", "2:b=2"},
		{"# exported today\nkey,value\n{a},1\n", "", "3:{a}=1"},
		{"#,key,value\n[1],a,1\n", "", `FILE: the column "#" cannot be imported: remove it, or clear its name in the header to skip it`},
		{object + "\n# the end\n", "", "FILE: line 2 is not valid JSON: invalid character '#' looking for beginning of value"},
	} {
		if got := readKeys(t, c.data, keyfile.Options{Format: c.format}); got != c.want {
			t.Errorf("%q: got %q, want %q", c.data, got, c.want)
		}
	}
}

// TestFilesAsPeopleSaveThem: files saved by different programs yield the same keys, or an error that names the line and the
// solution.
func TestFilesAsPeopleSaveThem(t *testing.T) {
	const table, want = "key,value\r\nstraße/1,é\r\nb,2\r\n", "2:straße/1=é 3:b=2"
	utf16, err := unicode.UTF16(unicode.LittleEndian, unicode.UseBOM).NewEncoder().String(table)
	if err != nil {
		t.Fatal(err)
	}
	bare, err := unicode.UTF16(unicode.LittleEndian, unicode.IgnoreBOM).NewEncoder().String(table)
	if err != nil {
		t.Fatal(err)
	}
	page, err := charmap.Windows1252.NewEncoder().String(table)
	if err != nil {
		t.Fatal(err)
	}

	packed := func(data string) string {
		var b bytes.Buffer
		z := gzip.NewWriter(&b)
		if _, err := z.Write([]byte(data)); err != nil || z.Close() != nil {
			t.Fatal(err)
		}
		return b.String()
	}

	for _, test := range []struct {
		name, data string
		options    keyfile.Options
		want       string
	}{
		{"plain", table, keyfile.Options{}, want},
		{"line feeds", strings.ReplaceAll(table, "\r", ""), keyfile.Options{}, want},
		{"byte-order mark", "\ufeff" + table, keyfile.Options{}, want},
		{"UTF-16", utf16, keyfile.Options{}, want},
		{"UTF-16 without a mark", bare, keyfile.Options{}, "FILE: the file contains NUL bytes: if it is UTF-16, pass --charset utf-16le or convert it to UTF-8"},
		{"UTF-16 as told", bare, keyfile.Options{Charset: "UTF-16LE"}, want},
		{"code page", page, keyfile.Options{}, "FILE: line 2 is not valid UTF-8: convert the file to UTF-8, or specify its encoding, such as --charset windows-1252"},
		{"code page as told", page, keyfile.Options{Charset: "cp1252"}, want},
		{"Latin-1 as told", page, keyfile.Options{Charset: "latin1"}, want},
		{"code page as UTF-8", page, keyfile.Options{Charset: "utf8"},
			"FILE: line 2 is not valid UTF-8: convert the file to UTF-8, or specify its encoding, such as --charset windows-1252"},
		{"gzip", packed(table), keyfile.Options{}, want},
		{"etcd in gzip", packed(strings.Repeat("\x00", 16) + "\xed\xda\x0c\xed"),
			keyfile.Options{}, "FILE: compressed etcd snapshots are not supported: decompress the file first"},
		{"semicolons", strings.ReplaceAll(table, ",", ";"), keyfile.Options{}, want},
		{"line ends of old Macs", strings.ReplaceAll(table, "\n", ""), keyfile.Options{},
			`FILE: bare carriage return line endings are not supported: save the file as "CSV UTF-8", or with LF or CRLF line endings`},
		{"tabs", strings.ReplaceAll(table, ",", "\t"), keyfile.Options{}, want},
		{"what Excel says first", "sep=;\r\n" + strings.ReplaceAll(table, ",", ";"), keyfile.Options{}, "3:straße/1=é 4:b=2"},
		{"quotes", "\"Key\",\" VALUE \"\n\"a,b\",\"say \"\"x\"\"\nand y\"\n", keyfile.Options{}, "2:a,b=say \"x\"\nand y"},
		{"a title, empty rows", "Our keys,\n,\nkey,value\na,1\n,\n\nb,\n", keyfile.Options{}, "4:a=1 7:b="},
		{"a column without a name", ",value,key\nx,1,a\n", keyfile.Options{}, "2:a=1"},
		{"no header", "a,1\nb,2\n", keyfile.Options{}, `FILE: line 1 is "a,1"` + noHeader},
		{"a .env file", "NAME=Shop\r\nAPP_KEY=\r\nFROM=\"a@example.com\"\r\n", keyfile.Options{}, `FILE: line 1 is "NAME=Shop"` + noHeader},
		{"a warning above JSON", "Warning: old\n{\"kvs\":[{\"key\":\"YQ==\"}]}\n", keyfile.Options{}, `FILE: line 1 is "Warning: old"` + noHeader},
		{"a quote in the header", "key, \"value\"\na,1\n", keyfile.Options{}, `FILE: line 1, column 6: bare " in non-quoted-field: ` +
			"remove any spaces before the opening quote, or quote the entire field and double the quotes inside it"},
		{"a quote too many", "key,value\na,\"1\nb,2\n", keyfile.Options{},
			`FILE: line 2: a quote is missing or the file is truncated: extraneous or missing " in quoted-field`},
		{"a key that is missing", "key,value\n,1\n", keyfile.Options{}, "FILE: line 2: the key is empty"},
		{"a comma in a value", "key,value\nprice,1,5\n", keyfile.Options{},
			`FILE: line 2 has more fields than the header: quote values that contain ","`},
		{"truncated in a value", "key,value,base64\na,1,\nb,AP", keyfile.Options{}, "FILE: line 3: the file is truncated"},
		{"truncated behind a value", "key,value,base64\na,1,\nb,AP8B,", keyfile.Options{},
			`FILE: line 3: the file may be truncated: cannot tell whether the value "AP8B" is base64; if the file is complete, append an empty line`},
		{"the same, and whole", "key,value,base64\na,1,\nb,AP8B,\n\n", keyfile.Options{}, "2:a=1 3:b=AP8B"},
		{"no line end", "key,value\na,1\nb,2", keyfile.Options{}, `2:a=1 3:b=2 no newline at end of file: the value "2" may be truncated`},
		{"no value", "key,value\na\nb,2\n", keyfile.Options{}, "FILE: line 2: the row has fewer fields than the header: the value is missing"},
		{"as spreadsheets save empty cells", "key,value,base64,\na,true\nb,2,,\n", keyfile.Options{}, "2:a=true 3:b=2"},
		{"truncated in the names", "key,value,ba", keyfile.Options{}, "FILE: the file is truncated in the header row"},
		{"truncated in a character", "key,value\na,\xc3", keyfile.Options{},
			"FILE: cannot read line 2: incomplete character at end of file: the file is truncated or is not UTF-8"},
		{"commas at the end", "key,value\na,1,,\n", keyfile.Options{}, "2:a=1"},
		{"empty", "", keyfile.Options{}, "FILE: the file is empty"},
		{"a workbook", "PK\x03\x04...", keyfile.Options{},
			"FILE: ZIP archives and spreadsheet workbooks are not supported: extract the archive, or save the sheet as CSV"},
		{"an unknown code page", table, keyfile.Options{Charset: "dos"}, `unknown charset "dos": use a name such as windows-1252, iso-8859-1 or utf-16le`},

		{"JSON lines", "{\"key\":\"a\",\"text\":\"1\"}\r\n\r\n{\"key\":\"b\",\"value\":\"Mg==\",\"lease\":\"7f\"}", keyfile.Options{}, "1:a=1 3:b=2(leased)"},
		{"JSON over lines", "{\n \"key\": \"a\",\n \"text\": \"1\"\n}\n{\"key\":\"b\"}\n",
			keyfile.Options{}, `FILE: line 5: "b" has no value: set "text", or "value" in base64`},
		{"JSON, truncated", "{\"key\":\"a\",\"text\":\"1\"}\n{\"key\":", keyfile.Options{}, "FILE: line 2: the file is truncated"},
		{"JSON, broken", "{\"key\":\"a\",\"text\":\"1\"}\n{key:1}\n", keyfile.Options{},
			"FILE: line 2 is not valid JSON: invalid character 'k' looking for beginning of object key string"},
		{"the output of kvctl range",
			"{\"kvs\":[\n{\"key\":\"a\",\"value\":\"MQ==\",\"text\":\"1\",\"create_revision\":7,\"mod_revision\":7,\"version\":1,\"lease\":\"\"}\n" +
				"],\"count\":1,\"revision\":9}\n",
			keyfile.Options{}, "2:a=1"},
		{"consul", "[\n\t{\n\t\t\"key\": \"a/\",\n\t\t\"flags\": 0,\n\t\t\"value\": \"\"\n\t},\n\t{\"key\":\"b\",\"flags\":42,\"value\":\"Mg==\"}\n]\n",
			keyfile.Options{}, "2:a/= 7:b=2(flags 42)"},
		{"consul's HTTP API", `[{"LockIndex":0,"Key":"a","Flags":0,"Value":null,"CreateIndex":5,"ModifyIndex":5}]`, keyfile.Options{}, "1:a="},
		{"two exports in one file", "[{\"key\":\"a\",\"flags\":0,\"value\":\"\"}]\n[{\"key\":\"b\",\"flags\":0,\"value\":\"\"}]\n",
			keyfile.Options{}, "FILE: line 2: unexpected data after the keys: import one file at a time"},
		{"changes of a backup", `{"key":"a","deleted":true,"mod_revision":9}`, keyfile.Options{},
			`FILE: line 1: "a" is a deletion: this file contains incremental backup changes; use 'kvctl backup restore --prefix'`},
		{"consul with flags as text", `[{"key":"a","flags":"0","value":""}]`, keyfile.Options{}, "1:a="},
		{"consul with a lock's flags", `[{"key":"a","flags":3304740253564472344,"value":""}]`, keyfile.Options{}, "1:a=(flags 3304740253564472344)"},
		{"consul with bad flags", `[{"key":"a","flags":-1,"value":""}]`,
			keyfile.Options{}, `FILE: line 1: invalid flags "-1": must be an integer between 0 and 18446744073709551615`},
		{"consul without texts", `[{"key":5,"flags":0,"value":""}]`, keyfile.Options{}, `FILE: line 1: "key" and "value" must be strings`},
		{"consul, as lines", "{\"key\":\"a\",\"flags\":0,\"value\":\"MQ==\"}\n", keyfile.Options{}, "1:a=1"},
		{"consul with a text", `[{"key":"a","flags":0,"value":"hello, world"}]`, keyfile.Options{}, `FILE: line 1: the value "hello, world" is not valid base64`},
		{"not consul", `{"key":"a","text":"1"}`, keyfile.Options{Format: keyfile.Consul}, "FILE: line 1: invalid Consul entry: missing key or flags"},
	} {
		if got := readKeys(t, test.data, test.options); got != test.want {
			t.Errorf("%s:\n got %s\nwant %s", test.name, got, test.want)
		}
	}
}

// TestKeysOfEtcdAsJSON: etcd encodes names and values in base64. Its output is recognized even after it was processed with
// jq, or rejected with the reason.
func TestKeysOfEtcdAsJSON(t *testing.T) {
	const (
		one     = `{"key":"YXBwL2E=","create_revision":2,"mod_revision":2,"version":1,"value":"b25l"}`
		two     = `{"key":"YXBwL2Ji","create_revision":3,"mod_revision":3,"version":1,"value":"//8=","lease":7587870185573126661}`
		none    = `{"key":"YXBwL2M=","create_revision":4,"mod_revision":4,"version":1}`
		header  = `"header":{"cluster_id":14841639068965178418,"revision":4}`
		keys    = "1:app/a=one 1:app/bb=\xff\xff(leased) 1:app/c="
		unclear = `FILE: line 1: the key "YXBwL2E=" could be plain text or etcd's base64 encoding of "app/a": pass --format jsonl or --format etcd`
		novalue = "FILE: no key has a value: export again without etcdctl's --keys-only, or pass --format etcd if the values really are empty"
	)
	kvs := "[" + one + "," + two + "," + none + "]"

	for _, test := range []struct{ name, data, format, want string }{
		{"etcdctl get -w json", "{" + header + `,"kvs":` + kvs + `,"count":3}`, "", keys},
		{"jq -S", `{"count":3,` + header + `,"kvs":` + kvs + "}", "", keys},
		{"etcd's HTTP API", "{" + header + `,"kvs":[{"key":"YQ==","create_revision":"2","value":"b25l","lease":"7"}],"count":"1"}`, "", "1:a=one(leased)"},
		{"jq .kvs", kvs, "", keys},
		{"jq -c .kvs[]", one + "\n" + two, "", "1:app/a=one 2:app/bb=\xff\xff(leased)"},
		{"jq -S .kvs", `[{"create_revision":2,"key":"YXBwL2E=","mod_revision":2,"value":"b25l","version":1}]`, "", "1:app/a=one"},
		{"jq {key,value}", `{"key":"YXBwL2E=","value":"b25l"}`, "", unclear},
		{"the same, as told", `{"key":"YXBwL2E=","value":"b25l"}`, keyfile.Etcd, "1:app/a=one"},
		{"the same as names", `{"key":"YXBwL2E=","value":"b25l"}`, keyfile.JSONLines, "1:YXBwL2E==one"},
		{"decoded with @base64d", `{"key":"app/a","value":"one"}`, "", `FILE: line 1: invalid base64 in "value" or "key_base64": use "text" or "key" for plain text`},
		{"base64 by chance", `{"key":"app/a","value":"true"}`, "",
			`FILE: line 1: the value "true" could be plain text or base64: for plain text, rename the field to "text"; for base64, pass --format jsonl`},
		{"a name that is base64", `{"key":"YXBwL2E=","value":"/w==","create_revision":7,"mod_revision":7,"version":1}`, "", "1:YXBwL2E==\xff"},
		{"a table", "key,value\nYXBwL2E=,b25l\n", "",
			`FILE: line 2: the key "YXBwL2E=" could be plain text or base64: ` +
				`for plain text, pass --format csv; for base64, add a column named base64 containing "key value"`},
		{"a table as told", "key,value,base64\nYXBwL2E=,b25l,key value\n", "", "2:app/a=one"},
		{"etcdctl get --limit", "{" + header + `,"kvs":[` + one + `],"more":true,"count":3}`,
			"", `FILE: the file has only 1 of 3 keys: export them without a limit, or remove the field "count" to import this part`},
		{"etcdctl get --keys-only", "{" + header + `,"kvs":[` + none + `],"count":1}`, "", novalue},
		{"many keys only", strings.Repeat(none+"\n", 2000) + one, "", novalue},
		{"no value, as told", none, keyfile.Etcd, "1:app/c="},
		{"no keys", "{" + header + "}", "", ""},
		{"no JSON of etcd", `{"key":"app/a","value":"b25l"}`, keyfile.Etcd, `FILE: line 1: the key "app/a" is not valid base64`},
	} {
		if got := readKeys(t, test.data, keyfile.Options{Format: test.format}); got != test.want {
			t.Errorf("%s:\n got %s\nwant %s", test.name, got, test.want)
		}
	}
}

// TestWriterAndReader: keys and values are unchanged after writing and reading, in each format.
func TestWriterAndReader(t *testing.T) {
	rng := seeded.Rand(t)
	pieces := []string{"a", "\"", ",", ";", "\n", "\r\n", "\r", "\x00", "\xff", "é", " ", "\ufeff", "=1+1", "\t", "key", "0"}
	text := func() string {
		var s strings.Builder
		for range rng.IntN(5) {
			s.WriteString(pieces[rng.IntN(len(pieces))])
		}
		return s.String()
	}

	for _, name := range []string{"x.csv", "x.jsonl", "x.csv.gz", "X.JSONL.ZST"} {
		path := filepath.Join(t.TempDir(), name)
		file, err := os.Create(path)
		if err != nil {
			t.Fatal(err)
		}
		w, err := keyfile.NewWriter(file, name, "")
		if err != nil {
			t.Fatal(err)
		}

		var want []line.KeyVersion
		for i := range 2000 {
			l := line.KeyVersion{Key: text() + fmt.Sprint(i), Value: []byte(text())}
			want = append(want, l)
			if w.Add(&l) != nil {
				t.Fatal("not written")
			}
		}
		if err := w.Close(); err != nil || file.Close() != nil {
			t.Fatal(err)
		}

		f, err := keyfile.Open(path, nil, keyfile.Options{})
		if err != nil {
			t.Fatal(err)
		}
		for range 2 { // a file can be read again
			i := 0
			for e, err := range f.Entries() {
				if err != nil {
					t.Fatalf("%s, key %d: %v", name, i, err)
				}
				if e.Key != want[i].Key || string(e.Value) != string(want[i].Value) {
					t.Fatalf("%s, key %d: %q=%q came back as %q=%q", name, i, want[i].Key, want[i].Value, e.Key, e.Value)
				}
				i++
			}
			if i != len(want) {
				t.Errorf("%s has %d keys of %d", name, i, len(want))
			}
		}
	}
}

func FuzzEntries(f *testing.F) {
	for _, seed := range []string{
		"key;value\na;1\n", "{\"kvs\":[{\"key\":\"a\"}", "[{\"key\":\"a\",\"flags\":0,\"value\":\"MQ==\"}]",
		`{"header":{},"kvs":[{"key":"YQ==","create_revision":2,"value":"Yg=="}],"count":1}`, "key,value,base64\na,AP8B,value",
		"sep=;\n", "\xff\xfek\x00",
	} {
		f.Add([]byte(seed))
	}

	f.Fuzz(func(t *testing.T, data []byte) {
		file, err := keyfile.Open("-", bytes.NewReader(data), keyfile.Options{})
		if err != nil {
			t.Fatal(err)
		}

		var lines []int
		for e, err := range file.Entries() {
			lines = append(lines, e.Line)
			if err == nil && e.Key == "" {
				t.Fatalf("%q has an empty key", data)
			}
		}
		if n := len(lines); n > 1 && !slices.IsSorted(lines[:n-1]) {
			t.Fatalf("lines %v of %q", lines, data)
		}
	})
}

// TestMarkdownFence: JSON that was copied with its code fence is rejected, and not read as CSV.
func TestMarkdownFence(t *testing.T) {
	f, err := keyfile.Open("-", strings.NewReader("\n```json\n{\"key\":\"a\",\"text\":\"1\"}\n```\n"), keyfile.Options{})
	if err != nil {
		t.Fatal(err)
	}
	for entry, failure := range f.Entries() {
		if failure == nil {
			t.Errorf("got the entry %+v, want none", entry)
		}
		err = failure
	}
	if want := "line "; err == nil || !strings.Contains(err.Error(), want) {
		t.Errorf("got %v, want %q", err, want)
	}
}

// TestBlankKey: an exported key that consists of whitespace is not mistaken for an empty row.
func TestBlankKey(t *testing.T) {
	const data = "key,value,base64\n\" \",,\n,,\n , ,\n"
	if got, want := readKeys(t, data, keyfile.Options{}), "2: ="; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}

// TestInvalidTextAfterBOM: a byte-order mark does not disable UTF-8 validation.
func TestInvalidTextAfterBOM(t *testing.T) {
	for _, data := range []string{"\n{\"key\":\"a\",\"text\":\"caf\xe9\"}\n", "key,value\na,caf\xe9s\n"} {
		const want = "line 2 is not valid UTF-8"
		if got := readKeys(t, "\ufeff"+data, keyfile.Options{}); !strings.Contains(got, want) {
			t.Errorf("%q: got %q, want %q", data, got, want)
		}
	}
}
