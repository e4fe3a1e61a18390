package main

import (
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// An empty security setting is an error from every source, even if another source has a value.
func TestEmptySecuritySettings(t *testing.T) {
	names := []string{configSetting}
	for _, s := range settings {
		if isSecuritySetting(s.name) {
			names = append(names, s.name)
		}
	}

	for _, name := range names {
		for _, empty := range []string{"", " "} {
			for source, c := range map[string]struct {
				args, env []string
				file      string
			}{
				"flag":             {args: []string{"--" + name + "=" + empty}},
				"environment":      {env: []string{envName(name) + "=" + empty}},
				"environment/file": {env: []string{envName(name) + "=" + empty}, file: name + ": " + settingSamples[name].a},
				"file":             {file: name + ": '" + empty + "'"},
				"file/null":        {file: name + ":" + empty},
			} {
				if _, err := resolveOptions(t, c.args, c.env, c.file); err == nil {
					t.Errorf("%s=%q from the %s was accepted", name, empty, source)
				}
			}
		}
	}
}

// runStart runs kvd start on loopback until the timeout, and returns its error.
func runStart(t *testing.T, args ...string) error {
	t.Helper()
	t.Setenv("GOMAXPROCS", "1") // serve would change the number for later tests
	logs := newLogWriter(io.Discard)
	defer logs.Close()

	cmd := newStart(logs)
	cmd.SetArgs(args)
	cmd.SilenceErrors, cmd.SilenceUsage = true, true
	return cmd.ExecuteContext(poll.Context(t))
}

// Every security setting makes the node exit with status 2 if it cannot take effect.
func TestIneffectiveSecuritySettings(t *testing.T) {
	t.Chdir(t.TempDir())
	for name, text := range map[string]string{
		"key":       strings.Repeat("7", 64),
		"token":     secure.NewToken(),
		"users":     "users: {root: {roles: [admin], token-file: token}}",
		"tokenless": "users: {root: {roles: [admin], token-file: }}",
		"garbage":   "?",
	} {
		if err := os.WriteFile(name, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}

	cases := map[string][]string{
		"tls-dir":           {"=missing", "=.", "=. --cluster-key-file=key"},
		"cluster-key-file":  {"=missing", "=garbage"},
		"certificate-hosts": {"=db1", "=db1,,db2 --cluster-key-file=key"},
		"initial-users":     {"=missing", "=garbage", "=tokenless"},
		"await-restore":     {"", "=maybe --initial-users=users"},
		"allowed-hosts":     {"=*.example.com", "=a,,b"},
		"insecure":          {"=maybe"},
		"http-keys":         {"=maybe"},
		"no-relay":          {"=maybe"},
		"admin-socket":      {"=garbage", "=" + strings.Repeat("s", 200)},
		"audit-log":         {"=garbage/log"},
		"audit-level":       {"=all", "=most --audit-log=log"},
		"consul-checks":     {"=here"},
	}
	for _, s := range settings {
		if isSecuritySetting(s.name) != (len(cases[s.name]) > 0) {
			t.Errorf("%s: got %d cases, want some for exactly the security settings", s.name, len(cases[s.name]))
		}
		for _, rest := range cases[s.name] {
			args := strings.Fields("--listen-client=127.0.0.1:0 --listen-peer=127.0.0.1:0 --listen-http=127.0.0.1:0 --" + s.name + rest)
			err := runStart(t, append(args, "--data-dir="+t.TempDir())...)
			if !errors.As(err, new(*usageError)) && !errors.As(err, new(*server.ConfigError)) {
				t.Fatalf("--%s%s: got %v, want an error with exit status 2", s.name, rest, err)
			}
		}
	}
}

// With the package's configuration file, a node starts only if it exists already.
func TestRequireSettings(t *testing.T) {
	dir := t.TempDir()
	packaged := []string{"--config=../../deploy/systemd/kvd.yaml", "--data-dir=" + dir}
	opts, err := resolveOptions(t, packaged, nil, "")
	if err != nil {
		t.Fatal(err)
	}
	if opts.isConfigured() {
		t.Fatal("the package's file counts as a configuration")
	}
	if err := runStart(t, append(packaged, "--require-settings")...); !errors.Is(err, errNotConfigured) {
		t.Errorf("got %v, want errNotConfigured", err)
	}

	if named, err := resolveOptions(t, packaged, []string{"KVD_NAME=n1"}, ""); err != nil || !named.isConfigured() {
		t.Errorf("a node with a name is not configured (%v)", err)
	}
	if err := os.WriteFile(filepath.Join(dir, "node.json"), nil, 0o600); err != nil {
		t.Fatal(err)
	}
	if !opts.isConfigured() {
		t.Error("an existing node is not configured")
	}
}
