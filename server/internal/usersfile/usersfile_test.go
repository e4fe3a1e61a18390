package usersfile

import (
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard/access"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

const onlyRoot = "users: {root: {roles: [admin], token-file: good}}\n"

var goodToken = secure.NewToken()

func read(t *testing.T, text string) (access.Initial, error) {
	t.Helper()
	dir := t.TempDir()
	for name, content := range map[string]string{"users": text, "good": goodToken, "truncated": goodToken[:40]} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	return Read(filepath.Join(dir, "users"), false, time.Now())
}

// rulesOf returns the rules that a node would load.
func rulesOf(t *testing.T, initial access.Initial) *access.Rules {
	t.Helper()
	writes, err := initial.Writes(false)
	if err != nil {
		t.Fatal(err)
	}
	values := make(map[string][]byte)
	for _, w := range writes {
		values[w.Key] = w.Value
	}
	records, err := access.DecodeRecords(1, maps.All(values))
	if err != nil {
		t.Fatal(err)
	}
	return access.NewRules(records)
}

// An invalid file is rejected with the cause, and without revealing a token.
func TestInvalidFiles(t *testing.T) {
	for text, want := range map[string]string{
		"":                                            "no administrator",
		"users: {a: {role: [admin]}}":                 "field role not found",
		"users: {a: {roles: [shop]}}":                 "no role",
		"users: {a: {}, a: {}}":                       "already defined",
		"users: {a: {token-file: }}":                  "token-file is empty",
		"users: {a: {token-file: ''}}":                "token-file is empty",
		"users: {a: {token-file: absent}}":            "no such file",
		"users: {a: {token-file: truncated}}":         "token generate",
		"users: {a: {token-file: " + goodToken + "}}": "file of its own",
		"users: {a: &u {token-file: good}, b: *u}":    "token of another user",
		onlyRoot + "roles: {r: {rw: [a/]}}":           "unknown permission",
		onlyRoot + "roles: {r: {queue: ['']}}":        "queue has an empty name",
		onlyRoot + "roles: {r: {read: ['']}}":         `matches all keys: specify a longer one; if that is intended, write {raw: ""}`,
		onlyRoot + "roles: {r: {lock: [tenant1]}}":    "also matches tenant10/",
		onlyRoot + "roles: {r: {read: [{raw: }]}}":    "expected a prefix",
		onlyRoot + "roles: {r: {read: [{shop}]}}":     "quote a prefix",
		"users: {a: {token-file: [good]}}":            "token-file on line 1 is not a path",
		"```yaml\n" + onlyRoot + "```\n":              "cannot start any token",
		"users:\n\u00a0 root: {roles: [admin]}":       "line 2",
		onlyRoot + "---\n" + onlyRoot:                 "second document",
	} {
		_, err := read(t, text)
		if got := fmt.Sprint(err); !strings.Contains(got, want) || strings.Contains(got, goodToken[:40]) {
			t.Errorf("%q: got %v, want %q and no token", text, err, want)
		}
	}
}

// A queue permission or a raw prefix yields the same grants as in 'kvctl role grant'.
func TestQueuePermissions(t *testing.T) {
	for permission, want := range map[string]string{
		"queue: [jobs]":          "read queue/{jobs}/, write queue/{jobs}/",
		"queue-push: ['{a}b']":   "read queue/{a}b/t/, create queue/{a}b/r/",
		"read: [{raw: ''}]":      `read ""`,
		"read: [{raw: tenant1}]": "read tenant1",
		"queue-delay: [jobs]":    "create queue/{jobs}/p/ffffffffffffffff, create queue/{jobs}/t/ffffffffffffffff",
	} {
		initial, err := read(t, "users: {root: {roles: [admin]}, app: {roles: [r], token-file: good}}\nroles: {r: {"+permission+"}}")
		if err != nil {
			t.Fatal(err)
		}
		app, _, err := rulesOf(t, initial).UserByToken(goodToken, time.Now())
		if err != nil {
			t.Fatal(err)
		}

		var grants []string
		for _, g := range app.Grants() {
			grants = append(grants, g.DisplayText())
		}
		if got := strings.Join(grants, ", "); got != want {
			t.Errorf("%s: got %s, want %s", permission, got, want)
		}
	}
}

// A user gets exactly the listed permissions, and their order in the file does not keep nodes from agreeing.
func TestRandomGrants(t *testing.T) {
	rng := seeded.Rand(t)
	kinds := []kvdpb.Grant_Kind{kvdpb.Grant_KIND_READ, kvdpb.Grant_KIND_WRITE, kvdpb.Grant_KIND_LOCK}
	for range 20 {
		keys := rng.Perm(len(kinds))
		var initials [2]access.Initial
		for i := range initials {
			// An empty list item must not become the empty prefix, which would cover all keys.
			lines := []string{"users: {root: {roles: [admin]}, app: {roles: [r], token-file: good}}\nroles:\n r:"}
			for _, k := range rng.Perm(len(kinds)) {
				lines = append(lines, fmt.Sprintf("  %s: [%d/, null]", kinds[k].DisplayName(), keys[k]))
			}

			var err error
			initials[i], err = read(t, strings.Join(lines, "\n"))
			if err != nil {
				t.Fatal(err)
			}
		}
		if initials[0].ID != initials[1].ID {
			t.Errorf("got IDs %q and %q, want equal ones", initials[0].ID, initials[1].ID)
		}

		app, _, err := rulesOf(t, initials[0]).UserByToken(goodToken, time.Now())
		if err != nil {
			t.Fatal(err)
		}
		for k, kind := range kinds {
			for _, key := range keys {
				if got := app.MayAccess(kind, fmt.Append(nil, key, "/x")); got != (key == keys[k]) {
					t.Errorf("%v on %d: got %t, with a grant on %d", kind, key, got, keys[k])
				}
			}
		}
	}
}

// Whatever file is accepted yields records that a node can load, with an administrator.
func FuzzParse(f *testing.F) {
	f.Add([]byte(onlyRoot + "roles: {r: {read: [a/, =b]}}"))
	f.Fuzz(func(t *testing.T, text []byte) {
		changes, err := parse(text, func(string) (string, error) { return secure.NewToken(), nil })
		if err != nil {
			return
		}
		if initial, err := access.NewInitial(changes, false, time.Now()); err == nil && !rulesOf(t, initial).HasAdministrator() {
			t.Error("the file was accepted without an administrator")
		}
	})
}
