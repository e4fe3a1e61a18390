package security

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

// TestParsePermissions: permissions are parsed as described in the help, and formatted in the same way.
func TestParsePermissions(t *testing.T) {
	for words, want := range map[string]string{
		"read,write shop/ lock shop/": "read shop/, write shop/, lock shop/",
		"read =shop/open view":        "read =shop/open, view",
		"operate,backup":              "operate, backup",
		"queue orders":                "read queue/{orders}/, write queue/{orders}/",
		"queue-push {a}b":             "read queue/{a}b/t/, create queue/{a}b/r/",
		"read read":                   "read read",
	} {
		permissions, err := parsePermissions(strings.Fields(words))
		if got := strings.Join(jsonapi.FormatPermissions(permissions), ", "); got != want || (err != nil) != (want == "") {
			t.Errorf("%s: %q, %v, want %q", words, got, err, want)
		}
	}

	if permissions, err := parsePermissions([]string{"write", ""}); err != nil || permissions[0].String() != `write ""` {
		t.Errorf("everything: %v, %v", permissions, err)
	}

	for words, want := range map[string]string{
		"read":           "read requires a prefix",
		"raed shop/":     "did you mean 'read'?",
		"readwrite k":    "read,write",
		"read,view shop": "takes a prefix: pass them as separate",
		"shop/":          "unknown permission",
	} {
		if _, err := parsePermissions(strings.Fields(words)); program.ExitStatus(err) != cli.ExitUsage || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v, want %q", words, err, want)
		}
	}
}

// TestQueuePermissionsMatchClient: the queue permissions cover the keys that the client says it uses.
func TestQueuePermissionsMatchClient(t *testing.T) {
	writes, reads := concurrency.PushKeys("jobs")
	messages, timers := concurrency.DelayKeys("jobs")
	want := []client.Permission{
		{Kind: "read", Prefix: reads}, {Kind: "create", Prefix: writes}, {Kind: "create", Prefix: messages}, {Kind: "create", Prefix: timers},
	}
	if got, err := parsePermissions([]string{"queue-push,queue-delay", "jobs"}); !slices.Equal(got, want) {
		t.Errorf("got %v, %v, want %v", got, err, want)
	}
}

// TestExpandSubtrees: a permission on a znode covers its two keys and its descendants. Others are unchanged, or rejected by --subtree.
func TestExpandSubtrees(t *testing.T) {
	const tag = "{zookeeper/default}"
	for key, want := range map[string][]client.Permission{
		tag + "n/a/b": {
			{Kind: "read", Prefix: tag + "n/a/b", Exact: true}, {Kind: "read", Prefix: tag + "n/a/b\x00c", Exact: true}, {Kind: "read", Prefix: tag + "n/a/b/"},
		},
		tag + "n/": {{Kind: "read", Prefix: tag + "n/"}},
	} {
		if got, err := expandSubtrees([]client.Permission{{Kind: "read", Prefix: key}}, false /* onlyZnodes */); !slices.Equal(got, want) {
			t.Errorf("%s: got %v, %v, want %v", key, got, err, want)
		}
	}

	for _, words := range []string{
		"read /app", "read " + tag + "s", "read " + tag + "n", "read " + tag + "n/app/", "read " + tag + "n//app", "read =" + tag + "n/app", "view", "queue a",
	} {
		permissions, err := parsePermissions(strings.Fields(words))
		if err != nil {
			t.Fatal(err)
		}
		if got, err := expandSubtrees(permissions, false /* onlyZnodes */); !slices.Equal(got, permissions) {
			t.Errorf("%s: got %v, %v, want no change", words, got, err)
		}
		if _, err := expandSubtrees(permissions, true /* onlyZnodes */); program.ExitStatus(err) != cli.ExitUsage {
			t.Errorf("%s: got %v, want a usage error", words, err)
		}
	}
}

func TestExpiresFlag(t *testing.T) {
	for text, want := range map[string]time.Duration{"90d": 90 * 24 * time.Hour, "12h": 12 * time.Hour, "0d": 0, "-1h": 0, "soon": 0, "d": 0, "": 0} {
		var f expiresFlag
		if err := f.Set(text); time.Duration(f.DurationFlag) != want || (err == nil) != (want > 0) {
			t.Errorf("%q is %v, %v, want %v", text, time.Duration(f.DurationFlag), err, want)
		}
	}
}
