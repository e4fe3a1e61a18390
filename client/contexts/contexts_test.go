package contexts

import (
	"errors"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"
	"unicode/utf16"

	"github.com/kvd-io/kvd/internal/textfile"
)

const sampleConfig = `# my clusters

# of today
current: prod
contexts:
  prod:
    endpoints: [10.0.0.1, "db2:7500"] # all of them
    tls-dir: ~/certs/alice
    token-file: prod.token
  # on my desk
  test:
    endpoints: localhost, localhost:7401
    ca: /etc/kvd/ca.crt
`

var (
	prodContext = Context{Endpoints: []string{"10.0.0.1:7400", "db2:7500"}, TLSDir: "/home/alice/certs/alice", TokenFile: "/etc/kvctl/prod.token"}
	testContext = Context{Endpoints: []string{"localhost:7400", "localhost:7401"}, CA: "/etc/kvd/ca.crt"}
)

func mustParse(t *testing.T, text string) *File {
	t.Helper()
	f, err := parse("/etc/kvctl/config.yaml", "/home/alice", []byte(text))
	if err != nil {
		t.Fatal(err)
	}
	return f
}

func checkContext(t *testing.T, f *File, name string, want Context) {
	t.Helper()
	if got, err := f.Context(name); err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("%q is %+v, %v, want %+v", name, got, err, want)
	}
}

func TestParse(t *testing.T) {
	f := mustParse(t, sampleConfig)
	checkContext(t, f, "", prodContext)
	checkContext(t, f, "prod", prodContext)
	checkContext(t, f, "test", testContext)
	if _, err := f.Context("staging"); !errors.Is(err, ErrUnknown) || !strings.Contains(err.Error(), "prod, test") {
		t.Error(err)
	}
	for _, empty := range []string{"", "\n", "# nothing yet\n", "contexts:\n", "contexts: {}\ncurrent:\n"} {
		f := mustParse(t, empty)
		if _, err := f.Context(""); len(f.Names()) != 0 || !errors.Is(err, ErrUnknown) {
			t.Errorf("%q has %v, %v", empty, f.Names(), err)
		}
	}
}

// TestParseErrorsNameLine: the error for a mistake names its line, and says what to write instead.
func TestParseErrorsNameLine(t *testing.T) {
	for text, want := range map[string]string{
		"currant: a":                                                ":1: currant: unknown key: expected current, contexts",
		"current: [a]":                                              ":1: current: expected a single-line",
		"current: &a x\ncontexts: *a":                               ":2: contexts: YAML aliases are not supported: replace *a with its value",
		"- a":                                                       ":1: expected one 'NAME: ...'",
		"contexts:\n  a: 10.0.0.1":                                  ":2: contexts.a: expected one 'NAME: ...'",
		"contexts:\n  a:\n  b:\n":                                   ":2: contexts.a: missing endpoints",
		"current: a\ncurrent: b\n":                                  ":2: current: duplicate key",
		"current: a\n---\nb: c\n":                                   "after the first document",
		"contexts:\n\ta:\n":                                         "line 2",
		"contexts:\n  a: {":                                         "line 2",
		"contexts: {a: {endpoints: [http://a:1]}}":                  "contexts.a.endpoints: endpoint \"http://a:1\": expected HOST:PORT without a scheme",
		"contexts: {a: {endpoints: }}":                              "contexts.a.endpoints: missing value",
		"contexts: {a: {endpoint: a}}":                              "expected endpoints",
		"contexts: {a: {endpoints: a, tls_dir: certs}}":             "expected tls-dir",
		"contexts: {a: {endpoints: a, tokenFile: t}}":               "expected token-file",
		"contexts: {a: {endpoints: a, token: kvd_x}}":               "reference it with token-file",
		"contexts: {a: {endpoints: a, password: x}}":                "expected endpoints, ca, tls-dir, token-file",
		"contexts: {a: {endpoints: a, ca: ca.crt, tls-dir: certs}}": "the directory has its own ca.crt",
		"contexts: {a: {endpoints: a, ca: \"\"}}":                   "contexts.a.ca: missing value",
	} {
		_, err := parse("f", "", []byte(text))
		if err == nil || !strings.HasPrefix(err.Error(), "f:") || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: %v, want %q in it", text, err, want)
		}
	}
}

func fakeGetenv(vars ...string) func(string) string {
	return func(name string) string {
		for i := 0; i < len(vars); i += 2 {
			if vars[i] == name {
				return vars[i+1]
			}
		}
		return ""
	}
}

func TestPath(t *testing.T) {
	for _, c := range []struct {
		env  func(string) string
		want string
	}{
		{fakeGetenv("HOME", "/home/alice"), "/home/alice/.config/kvctl/config.yaml"},
		{fakeGetenv("HOME", "/home/alice", "XDG_CONFIG_HOME", "/cfg"), "/cfg/kvctl/config.yaml"},
		{fakeGetenv("HOME", "/home/alice", "XDG_CONFIG_HOME", "cfg"), "/home/alice/.config/kvctl/config.yaml"},
		{fakeGetenv("HOME", "/home/alice", "XDG_CONFIG_HOME", "/cfg", "KVCTL_CONFIG", "/k.yaml"), "/k.yaml"},
	} {
		if got, err := Path(c.env); err != nil || got != c.want {
			t.Errorf("%s, %v, want %s", got, err, c.want)
		}
	}
	if _, err := Path(fakeGetenv()); !errors.Is(err, ErrNoHome) {
		t.Error(err)
	}
}

// TestEdit: a change keeps comments and the other contexts. After it only the owner can read the file, and a symbolic
// link to the file is still a link.
func TestEdit(t *testing.T) {
	dir := t.TempDir()
	path, link := filepath.Join(dir, "real.yaml"), filepath.Join(dir, "config.yaml")
	if err := errors.Join(os.WriteFile(path, []byte(sampleConfig), 0o644), os.Symlink(path, link)); err != nil {
		t.Fatal(err)
	}
	f, err := Load(link, fakeGetenv("HOME", "/home/alice"))
	if err != nil {
		t.Fatal(err)
	}
	if got := ReadableByOthers(link, Context{TokenFile: path}); !slices.Equal(got, []string{link, path}) {
		t.Errorf("others can read %v", got)
	}

	added := Context{Endpoints: []string{"[::1]:7400", "unix:/run/kvd.sock"}, CA: "/ca.crt"}
	for _, err := range []error{f.Set("1: #true", added), f.Remove("prod"), f.SetCurrent("test"), f.Save()} {
		if err != nil {
			t.Fatal(err)
		}
	}

	f, err = Load(link, fakeGetenv())
	if err != nil {
		t.Fatal(err)
	}
	checkContext(t, f, "", testContext)
	checkContext(t, f, "1: #true", added)
	if got := f.Names(); !slices.Equal(got, []string{"test", "1: #true"}) {
		t.Errorf("it has %q", got)
	}

	data, err := os.ReadFile(path)
	if err != nil || !strings.Contains(string(data), "# my clusters") ||
		!strings.Contains(string(data), "# of today") || !strings.Contains(string(data), "# on my desk") {
		t.Errorf("comments are gone: %s, %v", data, err)
	}
	if info, err := os.Lstat(link); err != nil || info.Mode()&os.ModeSymlink == 0 || len(ReadableByOthers(link, Context{})) > 0 {
		t.Errorf("the link is %v: %v", info.Mode(), err)
	}

	if err := f.Set("a\nb", added); err == nil {
		t.Error("a name of two lines is accepted")
	}
}

// TestWindowsEditors: Load reads the encodings and line ends that Windows editors write.
func TestWindowsEditors(t *testing.T) {
	crlf := strings.ReplaceAll(sampleConfig, "\n", "\r\n")
	wide := []byte{0xff, 0xfe}
	for _, u := range utf16.Encode([]rune(crlf)) {
		wide = append(wide, byte(u), byte(u>>8))
	}

	for name, text := range map[string]string{"BOM": "\ufeff" + sampleConfig, "CRLF": crlf, "UTF-16": string(wide)} {
		path := filepath.Join(t.TempDir(), "config.yaml")
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		f, err := Load(path, fakeGetenv())
		if err != nil {
			t.Errorf("%s: %v", name, err)
			continue
		}
		checkContext(t, f, "test", testContext)
	}

	path := filepath.Join(t.TempDir(), "config.yaml")
	if err := os.WriteFile(path, []byte("current: M\xfcnchen"), 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := Load(path, fakeGetenv()); err == nil || !strings.Contains(err.Error(), "save the file as UTF-8") {
		t.Error(err)
	}
}

// FuzzParse: no text makes the parser panic. If it accepts a file, a context can be added, and the others stay the same.
func FuzzParse(f *testing.F) {
	f.Add(sampleConfig)
	f.Add("contexts: &a {b: {endpoints: c}}\ncurrent: *a")
	f.Add("contexts: {a: &a {endpoints: [x]}, b: *a}")

	f.Fuzz(func(t *testing.T, text string) {
		data, err := textfile.ToUTF8([]byte(text))
		if err != nil {
			return
		}
		file, err := parse("/f", "/home", data)
		if err != nil {
			return
		}

		names := slices.DeleteFunc(file.Names(), func(name string) bool { return name == "new" })
		before := make(map[string]Context)
		for _, name := range names {
			before[name], _ = file.Context(name)
		}

		if err := file.Set("new", testContext); err != nil {
			t.Fatalf("%q cannot be changed: %v", text, err)
		}
		checkContext(t, file, "new", testContext)
		for name, want := range before {
			checkContext(t, file, name, want)
		}
	})
}

// TestPastedFile: what copying from a web page has left in the file is an error.
func TestPastedFile(t *testing.T) {
	for text, want := range map[string]string{
		"contexts:\n\ta:\n":                             "spaces instead of tabs",
		"```yaml\ncurrent: a\n```\n":                    "cannot start any token",
		"contexts:\n\u00a0\u00a0a:\n    endpoints: h\n": "contexts.yaml:2:",
		"contexts:\n  a:\n    endpoints:\u00a0h\n":      "contexts.yaml:3:",
	} {
		path := filepath.Join(t.TempDir(), "contexts.yaml")
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		if _, err := Load(path, func(string) string { return "" }); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: got %v, want %q", text, err, want)
		}
	}
}
