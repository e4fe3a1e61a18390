package cli

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/internal/secure/ca"
)

// testHome is a home directory with a CA and a token.
type testHome struct {
	t          *testing.T
	dir        string
	ca, token  string
	otherToken string
}

func newHome(t *testing.T) *testHome {
	t.Helper()
	h := &testHome{t: t, dir: t.TempDir()}
	authority, err := ca.New(time.Now())
	if err != nil {
		t.Fatal(err)
	}
	h.ca = h.save("ca.crt", authority.TrustedPEM())
	h.token = h.save("token", []byte("kvd_a"))
	h.otherToken = h.save("other", []byte("kvd_b"))
	return h
}

func (h *testHome) save(name string, data []byte) string {
	h.t.Helper()
	path := filepath.Join(h.dir, name)
	if err := os.WriteFile(path, data, 0o600); err != nil {
		h.t.Fatal(err)
	}
	return path
}

// run runs kvctl with this home directory and additional environment variables.
func (h *testHome) run(env []string, args ...string) (status int, stdout, stderr string) {
	var out, failure bytes.Buffer
	status = program.Run(h.t.Context(), args, nil, &out, &failure, append(env, "HOME="+h.dir))
	return status, out.String(), failure.String()
}

// mustRun runs a command that must succeed, and returns its output.
func (h *testHome) mustRun(args ...string) string {
	h.t.Helper()
	status, stdout, stderr := h.run(nil, args...)
	if status != ExitOK || stderr != "" {
		h.t.Fatalf("kvctl %q: status %d, %s", args, status, stderr)
	}
	return stdout
}

// clientConfig returns the client configuration that kvctl would use.
func (h *testHome) clientConfig(env []string, args ...string) (client.Config, error) {
	h.t.Helper()
	a := &App{Env: map[string]string{"HOME": h.dir}, Stderr: new(bytes.Buffer)}
	for _, kv := range env {
		name, value, _ := strings.Cut(kv, "=")
		a.Env[name] = value
	}
	root := a.newRoot()
	if err := root.ParseFlags(args); err != nil {
		h.t.Fatal(err)
	}
	if err := a.checkFlags(root.Flags()); err != nil {
		return client.Config{}, err
	}
	var cfg client.Config
	err := a.Configure(&cfg)
	return cfg, err
}

// TestTargetPrecedence: flags take precedence over the environment, and the environment over the current context.
func TestTargetPrecedence(t *testing.T) {
	h := newHome(t)
	h.mustRun("context", "add", "prod", "--endpoints", "p1,p2:7500", "--ca", h.ca, "--token-file", h.token)
	h.mustRun("context", "add", "dev", "--endpoints", "d1")

	for _, c := range []struct {
		env, args string
		want      string // endpoints, CA or TLS directory, token, token file
	}{
		{"", "", "p1:7400,p2:7500 CA  TOKEN"},
		{"", "--endpoints p3", "p3:7400 CA  TOKEN"},
		{"", "--endpoints staging --ca my.crt", "staging:7400 my.crt  "},
		{"", "--tls-dir certs --token-file OTHER", "p1:7400,p2:7500 certs  OTHER"},
		{"KVCTL_ENDPOINTS=e1 KVCTL_TOKEN=kvd_e", "", "e1:7400 CA kvd_e "},
		{"KVCTL_ENDPOINTS=e1 KVCTL_TOKEN=kvd_e", "--endpoints p3 --token-file OTHER", "p3:7400 CA  OTHER"},
		{"KVCTL_TLS_DIR=certs KVCTL_TOKEN_FILE=OTHER", "--ca my.crt", "p1:7400,p2:7500 my.crt  OTHER"},
		{"KVCTL_TOKEN_FILE=/no/such/file", "", "p1:7400,p2:7500 CA  /no/such/file"}, // a pod gets it later
		{"KVCTL_ENDPOINTS=e1 KVCTL_TOKEN=kvd_e", "--context prod", "p1:7400,p2:7500 CA  TOKEN"},
		{"KVCTL_TOKEN=kvd_e", "--context dev", "d1:7400  kvd_e "},
		{"KVCTL_CONTEXT=dev", "", "d1:7400   "},
		{"KVCTL_CONTEXT=dev", "--context prod", "p1:7400,p2:7500 CA  TOKEN"},
		{"KVCTL_CONTEXT= KVCTL_ENDPOINTS=e1 KVCTL_TOKEN=", "", "e1:7400   "},
		{"", "--context= --endpoints p3", "p3:7400   "},
		{"KVCTL_ENDPOINTS= KVCTL_CONTEXT= KVCTL_CA= KVCTL_TOKEN=", "--context prod", "p1:7400,p2:7500 CA  TOKEN"},
		{"KVCTL_ENDPOINTS= KVCTL_TLS_DIR= KVCTL_TOKEN_FILE=", "--endpoints p3 --ca my.crt", "p3:7400 my.crt  "},
		{"", "--endpoints unix:/a", "unix:/a   "},
		{"KVCTL_CONTEXT=nosuch KVCTL_TOKEN_FILE=lost", "--endpoints unix:/a --ca lost", "unix:/a   "},
		{"", "--endpoints unix:/a,p3", "unix:/a,p3:7400 CA  TOKEN"},
	} {
		expand := strings.NewReplacer("CA", h.ca, "TOKEN", h.token, "OTHER", h.otherToken)
		cfg, err := h.clientConfig(strings.Fields(strings.ReplaceAll(c.env, "OTHER", h.otherToken)), strings.Fields(expand.Replace(c.args))...)
		got := strings.Join([]string{strings.Join(cfg.Endpoints, ","), cfg.TLSDir, cfg.Token, cfg.TokenFile}, " ")
		if want := expand.Replace(c.want); err != nil || got != want {
			t.Errorf("%s kvctl %s: %q, %v, want %q", c.env, c.args, got, err, want)
		}
	}

	for _, c := range [][2]string{{"", "--ca a --tls-dir b"}, {"KVCTL_CA=a KVCTL_TLS_DIR=b", ""}, {"", "--context nosuch"}, {"KVCTL_CONTEXT=nosuch", ""},
		{`KVCTL_ENDPOINTS="e1"`, ""}, {"KVCTL_TOKEN='kvd_e'", ""}, {`KVCTL_CONFIG="other.yaml"`, ""}} {
		if cfg, err := h.clientConfig(strings.Fields(c[0]), strings.Fields(c[1])...); err == nil {
			t.Errorf("%s kvctl %s takes %+v", c[0], c[1], cfg)
		}
	}
}

// TestEmptyTargetSettings: an empty value never selects another cluster, another user or plaintext.
func TestEmptyTargetSettings(t *testing.T) {
	h := newHome(t)
	h.mustRun("context", "add", "prod", "--endpoints", "p1", "--ca", h.ca, "--token-file", h.token)
	for _, c := range []struct{ env, args, want string }{
		{"KVCTL_ENDPOINTS=", "", "KVCTL_ENDPOINTS"},
		{"KVCTL_ENDPOINTS=,", "", "KVCTL_ENDPOINTS"},
		{"KVCTL_ENDPOINTS= KVCTL_CONTEXT=prod", "", "KVCTL_ENDPOINTS"},
		{"KVCTL_CONTEXT=", "", "KVCTL_CONTEXT"},
		{"KVCTL_CONFIG=", "", "KVCTL_CONFIG"},
		{"KVCTL_CA=", "", "KVCTL_CA"},
		{"KVCTL_TLS_DIR= KVCTL_CONTEXT=", "--endpoints e1", "KVCTL_TLS_DIR"},
		{"KVCTL_TOKEN=", "", "KVCTL_TOKEN"},
		{"KVCTL_TOKEN_FILE=", "--endpoints p2", "KVCTL_TOKEN_FILE"},
		{"KVCTL_ENDPOINTS=e1", "--endpoints=", "--endpoints"},
		{"", "--endpoints=,", "--endpoints"},
		{"", "--context=", "--context"},
	} {
		_, err := h.clientConfig(strings.Fields(c.env), strings.Fields(c.args)...)
		if !IsErrorType[*UsageError](err) || !strings.Contains(err.Error(), c.want+" is empty") {
			t.Errorf("%s kvctl %s: got %v, want a usage error about %s", c.env, c.args, err, c.want)
		}
	}
}

// TestCommandsRepeatTarget: the commands that kvctl recommends begin with the flags for the target, so that they reach the
// same cluster.
func TestCommandsRepeatTarget(t *testing.T) {
	for _, c := range []struct {
		args []string
		want string
	}{
		{nil, "kvctl"},
		{[]string{"--timeout", "3s"}, "kvctl"},
		{[]string{"--endpoints", "a,b:7500", "--ca", "my ca.crt", "--token-file", "it's"}, `kvctl --ca 'my ca.crt' --endpoints a,b:7500 --token-file 'it'\''s'`},
		{[]string{"--context=", "--tls-dir", "certs"}, `kvctl --context "" --tls-dir certs`},
	} {
		a := &App{Env: map[string]string{"HOME": t.TempDir()}, Stderr: new(bytes.Buffer)}
		root := a.newRoot()
		if err := root.ParseFlags(c.args); err != nil {
			t.Fatal(err)
		}
		if err := a.checkFlags(root.Flags()); err != nil || a.CommandPrefix != c.want {
			t.Errorf("%q: commands begin with %s, want %s (%v)", c.args, a.CommandPrefix, c.want, err)
		}
	}
}

// TestContexts: output and errors of 'kvctl context'.
func TestContexts(t *testing.T) {
	h := newHome(t)
	if got := h.mustRun("context", "add", "prod", "--endpoints", "p1", "--ca", h.ca); !strings.Contains(got, "(current context)") {
		t.Error(got)
	}
	h.mustRun("context", "add", "dev", "--endpoints", "d1", "--token-file", h.token)

	for _, c := range []struct {
		args   string
		status int
		want   string
	}{
		{"context add dev --endpoints d2", ExitConditionFailed, "--replace"},
		{"context add x", ExitUsage, "--endpoints"},
		{"context add x --endpoints http://a", ExitUsage, "HOST:PORT"},
		{"context add x --endpoints a --ca " + h.token, ExitFailed, "no PEM-encoded certificate"},
		{"context add x --endpoints a --token-file " + h.ca, ExitFailed, "contains no token"},
		{"context use nosuch", ExitFailed, "which has prod, dev"},
		{"context remove nosuch", ExitFailed, "which has prod, dev"},
		{"--context nosuch get k", ExitFailed, "which has prod, dev"},
		{"--ca nosuch get k", ExitFailed, "no such file"},
	} {
		if status, _, stderr := h.run(nil, strings.Fields(c.args)...); status != c.status || !strings.Contains(stderr, c.want) {
			t.Errorf("kvctl %s: status %d, %s, want %d and %q", c.args, status, stderr, c.status, c.want)
		}
	}

	h.mustRun("context", "use", "dev")
	got := h.mustRun("context", "show", "-o", "json")
	if got != `{"contexts":[{"name":"dev","current":true,"endpoints":["d1:7400"],"token_file":"`+h.token+`"}]}`+"\n" {
		t.Error(got)
	}
	if _, _, stderr := h.run([]string{"KVCTL_ENDPOINTS=e1"}, "context", "use", "prod"); !strings.Contains(stderr, "KVCTL_ENDPOINTS is set") {
		t.Error(stderr)
	}

	h.mustRun("context", "remove", "prod")
	if got := h.mustRun("context", "list"); strings.Contains(got, "prod") || strings.Contains(got, "*") || !strings.Contains(got, "dev") {
		t.Error(got)
	}
	if _, got, _ := h.run(nil, "__complete", "context", "use", ""); !strings.HasPrefix(got, "dev\n") {
		t.Error(got)
	}
}

// TestUnreadableContexts: a process that has dropped its privileges may find the contexts file of another user. With
// --endpoints, that only matters if the cluster requires TLS or a login.
func TestUnreadableContexts(t *testing.T) {
	h := newHome(t)
	if err := os.MkdirAll(filepath.Join(h.dir, ".config/kvctl/config.yaml"), 0o700); err != nil { // root can read all files
		t.Fatal(err)
	}

	if cfg, err := h.clientConfig(nil, "--endpoints", "p1"); err != nil || cfg.Endpoints[0] != "p1:7400" {
		t.Errorf("%+v, %v", cfg, err)
	}
	for _, args := range []string{"get k", "--context prod --endpoints p1 get k"} {
		if status, _, stderr := h.run(nil, strings.Fields(args)...); status != ExitFailed || !strings.Contains(stderr, "KVCTL_CONFIG") {
			t.Errorf("%s: status %d, %s", args, status, stderr)
		}
	}

	f := targetFlags{contextsReadErr: errors.New("permission denied")}
	if err := f.explainLogin(client.ErrUnauthenticated); !errors.Is(err, client.ErrUnauthenticated) || !strings.Contains(err.Error(), "permission denied") {
		t.Error(err)
	}
	if err := f.explainLogin(client.ErrNotFound); err != client.ErrNotFound { //nolint:errorlint // nothing may be added to it
		t.Error(err)
	}
}

// TestAdviceOnLogins: errors about logins and TLS end with the next step.
func TestAdviceOnLogins(t *testing.T) {
	for err, want := range map[error]string{
		client.ErrUnauthenticated: "kvctl token add", client.ErrDenied: "kvctl whoami", client.ErrOnlySocket: "--endpoints",
		secure.ErrTLSRequired: "pass --ca FILE", secure.ErrTokenInClear: "pass --ca FILE", secure.ErrPlaintext: "omit --ca",
		secure.ErrUnknownCA: "this cluster's CA", secure.ErrExpired: "kvctl cert show",
	} {
		if got := program.Advice("kvctl put", &client.Error{Op: "put", Key: "k", Err: err}); !strings.Contains(got, want) {
			t.Errorf("%v: %q, want %q", err, got, want)
		}
		if status := program.ExitStatus(err); status != ExitFailed {
			t.Errorf("%v: status %d", err, status)
		}
	}
}
