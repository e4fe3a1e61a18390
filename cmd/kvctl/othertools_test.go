package main

import (
	"bytes"
	"errors"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/pflag"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
)

// kvctl runs kvctl in this process, without a cluster.
func kvctl(t *testing.T, args ...string) (status int, stdout, stderr string) {
	t.Helper()
	var out, failure bytes.Buffer
	status = offline.Run(t.Context(), args, nil, &out, &failure, nil)
	return status, out.String(), failure.String()
}

// TestDidYouMean: an unknown command or flag is a usage error with a suggestion.
func TestDidYouMean(t *testing.T) {
	for typed, meant := range map[string]string{
		"get k --endpoint h:1":      "--endpoints",
		"get k --outptu json":       "--output",
		"statsu":                    "kvctl status",
		"lease grnt 5s":             "kvctl lease grant",
		"help lease grnt":           "kvctl lease grant",
		"check helth":               "kvctl check health",
		"member list":               "kvctl node list",
		"endpoint health --cluster": "kvctl check health",
		"get --prefix p":            "kvctl range --prefix",
		"history --prefix p":        "kvctl watch --prefix",
		"get k --rev 5":             "--revision",
		"kv get --recurse k":        "kvctl get",
		"SET k v":                   "kvctl put",
		"user grant-role alice r":   "kvctl user grant",
		"acl token create":          "kvctl token add",
		"get k --cacert ca.crt":     "--ca",
		"get k --cert c --key k":    "--tls-dir",
		"get k --user root:secret":  "--token-file",
		"get k -token=kvd_x":        "--token-file",
		"get k -ca-file ca.crt":     "--ca",
		"get k -tls-dir certs":      "--tls-dir",
		"config use-context prod":   "kvctl context use",
		"alarm list":                "kvctl check health",
		"defrag --cluster":          "kvctl compact",
		"make-mirror dest:2379":     "kvctl mirror follow",
		"downgrade enable 3.5":      "kvctl upgrade status",
		"node add n4":               "kvd start",
		"node status":               "kvctl node list",
		"mget a b":                  "kvctl txn",
		"catalog services":          "kvctl ls",
	} {
		status, stdout, stderr := kvctl(t, strings.Fields(typed)...)
		if status != cli.ExitUsage || stdout != "" || !strings.Contains(stderr, "did you mean '"+meant+"'?") {
			t.Errorf("kvctl %s: status %d, stdout %q, stderr %q; want a question for %q", typed, status, stdout, stderr, meant)
		}
	}

	if _, _, stderr := kvctl(t, "frobnicate"); strings.Contains(stderr, "did you mean") {
		t.Errorf("a word that is like no other: %s", stderr)
	}
}

// TestGroups: a command that only has subcommands lists them.
func TestGroups(t *testing.T) {
	for group, command := range map[string]string{"backup": "restore", "shard": "add", "node": "drain", "": "put"} {
		status, stdout, stderr := kvctl(t, strings.Fields(group)...)
		if status != cli.ExitUsage || stdout != "" || !strings.Contains("\n"+stderr, "\n  "+command+" ") || !strings.Contains(stderr, "a command is required") {
			t.Errorf("kvctl %s: status %d, stdout %q, stderr %q", group, status, stdout, stderr)
		}
	}
}

// TestValueWithSpaces: the error for a value with unquoted spaces suggests quotes.
func TestValueWithSpaces(t *testing.T) {
	for _, args := range []string{"put greeting hello dear world", "queue push jobs a b", "elect boss a b"} {
		if status, _, stderr := kvctl(t, strings.Fields(args)...); status != cli.ExitUsage || !strings.Contains(stderr, "quote values that contain spaces") {
			t.Errorf("kvctl %s: status %d, %s", args, status, stderr)
		}
	}
}

// TestOtherTools: each row maps an unknown command or flag to an existing one.
func TestOtherTools(t *testing.T) {
	root := program.Root()
	for _, w := range cli.OtherToolWords {
		if strings.HasPrefix(w.Theirs, "-") {
			if root.PersistentFlags().Lookup(w.Ours[2:]) == nil && !slices.Contains([]string{"--revision", "--prev"}, w.Ours) {
				t.Errorf("%s leads to %s: there is no such flag", w.Theirs, w.Ours)
			}
			continue
		}

		if cmd, rest, _ := root.Find(strings.Fields(w.Theirs)); cmd != root && len(rest) == 0 {
			t.Errorf("%s is a command of ours", w.Theirs)
		}

		words := strings.Fields(w.Ours)
		if words[0] == "kvd" {
			continue
		}
		cmd, rest, err := root.Find(words[1:])
		if err != nil || cmd == root {
			t.Errorf("%s leads to %s: there is no such command (%v)", w.Theirs, w.Ours, err)
			continue
		}
		if err := cmd.ParseFlags(rest); errors.As(err, new(*pflag.NotExistError)) {
			t.Errorf("%s leads to %s: %v", w.Theirs, w.Ours, err)
		}
		if len(cmd.ValidArgs) > 0 && cmd.ValidateArgs(cmd.Flags().Args()) != nil {
			t.Errorf("%s leads to %s: %s knows no %v", w.Theirs, w.Ours, cmd.CommandPath(), cmd.Flags().Args())
		}
	}
}

// TestVersionFlag: --version and -v print the same as the command version, in each format.
func TestVersionFlag(t *testing.T) {
	for _, output := range cli.Outputs {
		_, want, _ := kvctl(t, "version", "-o", output)
		for _, flag := range []string{"--version", "-v"} {
			if status, got, stderr := kvctl(t, flag, "-o", output); status != cli.ExitOK || got != want || want == "" {
				t.Errorf("kvctl %s -o %s: status %d, %q, %q, want %q", flag, output, status, got, stderr, want)
			}
		}
	}
}
