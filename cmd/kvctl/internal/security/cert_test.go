package security

import (
	"bytes"
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/internal/secure/ca"
)

// runCert runs "kvctl cert" in the working directory of the test.
func runCert(t *testing.T, args ...string) (status int, out, errs string) {
	t.Helper()
	var stdout, stderr bytes.Buffer
	status = program.Run(t.Context(), append([]string{"cert", "--endpoints", "127.0.0.1:1"}, args...), nil, &stdout, &stderr, nil)
	return status, stdout.String(), stderr.String()
}

func mustRunCert(t *testing.T, args ...string) string {
	t.Helper()
	status, out, errs := runCert(t, args...)
	if status != cli.ExitOK {
		t.Fatalf("kvctl cert %q: status %d, %s", args, status, errs)
	}
	return out
}

// TestCert: the commands write all files that a node and a client need, and print their directory for scripts.
func TestCert(t *testing.T) {
	t.Chdir(t.TempDir())
	mustRunCert(t, "create-ca")
	if out := mustRunCert(t, "create-node", "n1", "10.0.0.1", "db1"); !strings.HasPrefix(out, "n1: wrote certs/n1, valid until ") {
		t.Errorf("it prints %q", out)
	}

	var written writtenCertJSON
	if err := json.Unmarshal([]byte(mustRunCert(t, "create-client", "alice", "-o", "json")), &written); err != nil {
		t.Fatal(err)
	}
	if expires, err := time.Parse(time.RFC3339, written.Expires); err != nil || written.Name != "alice" || written.Dir != "certs/alice" ||
		time.Until(expires).Round(24*time.Hour) != ca.LeafLifetime {
		t.Errorf("JSON is %+v: %v", written, err)
	}

	for path, mode := range map[string]os.FileMode{
		"certs/ca.crt": 0o644, "certs/ca.key": 0o600, "certs/n1/ca.crt": 0o644, "certs/n1/tls.crt": 0o644, "certs/n1/tls.key": 0o600, "certs/alice/tls.key": 0o600,
	} {
		if info, err := os.Stat(path); err != nil || info.Mode().Perm() != mode {
			t.Errorf("%s: %v, %v, want mode %v", path, info, err, mode)
		}
	}

	for dir, node := range map[string]string{"certs/n1": "n1", "certs/alice": ""} {
		s, err := secure.Open(secure.Config{Read: secure.DirReader(dir), Node: node})
		if err != nil {
			t.Fatal(err)
		}
		if err := s.Warning(); err != nil {
			t.Error(err)
		}
		s.Close()
	}
	if files, err := os.ReadDir("certs/n1"); err != nil || len(files) != 3 {
		t.Errorf("certs/n1 has %v, %v, want 3 files", files, err)
	}
}

// TestCertKeepsKeys: existing files are only overwritten with --replace, and invalid input creates none.
func TestCertKeepsKeys(t *testing.T) {
	t.Chdir(t.TempDir())
	for _, c := range []struct {
		args   string
		status int
		says   string
	}{
		{"create-node n1 db1", cli.ExitConditionFailed, "kvctl cert create-ca"},
		{"create-ca", cli.ExitOK, ""},
		{"create-ca", cli.ExitConditionFailed, "certs already contains ca.crt, ca.key: use --replace to overwrite"},
		{"create-node n1", cli.ExitUsage, "kvctl cert create-node --help"},
		{"create-node n1 db1:7400", cli.ExitUsage, "without a port"},
		{"create-node a/b db1", cli.ExitUsage, "must not contain /"},
		{"create-client ca.key", cli.ExitUsage, "reserved for the CA"},
		{"create-node n1 db1", cli.ExitOK, ""},
		{"create-client n1", cli.ExitConditionFailed, "certs/n1 already contains ca.crt, tls.crt, tls.key"},
		{"create-node n1 db1 --replace", cli.ExitOK, ""},
		{"renew certs/n2", cli.ExitConditionFailed, "create-node"},
		{"renew certs/n1 --certs other", cli.ExitConditionFailed, "other/ca.crt is missing"},
		{"create-ca --certs other", cli.ExitOK, ""},
		{"renew certs/n1 --certs other", cli.ExitConditionFailed, "not in other/ca.crt"},
		{"renew certs/n1", cli.ExitOK, ""},
		{"show certs/ca.key", cli.ExitFailed, "PRIVATE KEY"},
		{"show certs/nothing", cli.ExitFailed, "no such file"},
	} {
		before := workingDirFiles(t)
		status, _, errs := runCert(t, strings.Fields(c.args)...)
		if status != c.status || !strings.Contains(errs, c.says) {
			t.Errorf("%s: status %d, want %d; %q, want %q", c.args, status, c.status, errs, c.says)
		}
		if changed := workingDirFiles(t) != before; changed != (c.status == cli.ExitOK) {
			t.Errorf("%s: files changed: %v", c.args, changed)
		}
	}
}

// workingDirFiles returns all files of the working directory.
func workingDirFiles(t *testing.T) string {
	t.Helper()
	var contents strings.Builder
	for _, pattern := range []string{"*/*", "*/*/*"} {
		paths, _ := filepath.Glob(pattern)
		for _, path := range paths {
			data, _ := os.ReadFile(path) // fails for directories
			contents.WriteString(path + "\n" + string(data))
		}
	}
	return contents.String()
}

// TestCertShow: show prints the owners of certificates, and whether they can be used.
func TestCertShow(t *testing.T) {
	t.Chdir(t.TempDir())
	mustRunCert(t, "create-ca")
	mustRunCert(t, "create-node", "n1", "10.0.0.1", "db1")
	lines := strings.Split(mustRunCert(t, "show", "certs/n1"), "\n")
	if len(lines) != 4 || !strings.HasPrefix(lines[1], "certs/n1/ca.crt   kvd CA ") ||
		!strings.HasPrefix(lines[2], "certs/n1/tls.crt  node n1 ") || !strings.HasSuffix(lines[2], "  db1 10.0.0.1") {
		t.Errorf("show prints\n%s", strings.Join(lines, "\n"))
	}

	var shown struct{ Certificates []certJSON }
	if err := json.Unmarshal([]byte(mustRunCert(t, "show", "certs", "certs/n1/ca.crt", "-o", "json")), &shown); err != nil {
		t.Fatal(err)
	}
	if c := shown.Certificates; len(c) != 2 || c[0].SHA256 != c[1].SHA256 || len(c[0].SHA256) != 64 {
		t.Errorf("the CA and its copy are shown as %+v", c)
	}

	old := time.Now().Add(-2 * ca.LeafLifetime)
	a, err := ca.New(old)
	if err != nil {
		t.Fatal(err)
	}
	f, err := a.IssueNode("n1", nil, old)
	if err != nil {
		t.Fatal(err)
	}

	write := func(name string, data []byte) {
		if err := os.WriteFile(filepath.Join("certs/n1", name), data, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	write(secure.KeyFile, f.Key)
	status, out, errs := runCert(t, "show", "certs/n1")
	if status != cli.ExitFailed || !strings.Contains(out, "node n1") || !strings.Contains(errs, "do not match") {
		t.Errorf("another certificate's key: status %d, %q, %q", status, out, errs)
	}

	write(secure.CertificateFile, f.Certificate)
	write(secure.CAFile, f.CA)
	if status, out, errs := runCert(t, "show", "certs/n1"); status != cli.ExitFailed ||
		!strings.Contains(out, "node n1") || !strings.Contains(errs, "kvctl cert renew") {
		t.Errorf("an expired certificate: status %d, %q, %q", status, out, errs)
	}
}

// TestCertOfKey: each cluster key is different, and signs user certificates that its nodes accept.
func TestCertOfKey(t *testing.T) {
	t.Chdir(t.TempDir())
	if out := mustRunCert(t, "create-key", "cluster.key"); !strings.Contains(out, "wrote cluster.key") {
		t.Errorf("it prints %q", out)
	}

	mustRunCert(t, "create-key", "keys/other.key")
	key, err := os.ReadFile("cluster.key")
	if err != nil {
		t.Fatal(err)
	}
	if other, err := os.ReadFile("keys/other.key"); err != nil || bytes.Equal(key, other) {
		t.Errorf("two keys are %q and %q, %v", key, other, err)
	}
	if info, err := os.Stat("cluster.key"); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("the key has mode %v, %v", info.Mode(), err)
	}

	if status, _, errs := runCert(t, "create-key", "cluster.key"); status != cli.ExitConditionFailed || !strings.Contains(errs, "--replace") {
		t.Errorf("a second time: status %d, %s", status, errs)
	}
	if out := mustRunCert(t, "create-key", "cluster.key", "--keep"); !strings.Contains(out, "kept cluster.key") {
		t.Errorf("a repeated step prints %q", out)
	}
	if kept, err := os.ReadFile("cluster.key"); err != nil || !bytes.Equal(kept, key) {
		t.Errorf("a repeated step changed the key from %q to %q, %v", key, kept, err)
	}

	if crt, err := os.ReadFile("cluster.crt"); err != nil {
		t.Error(err)
	} else if a, err := ca.DeriveFromKey(key); err != nil || !bytes.Equal(crt, a.TrustedPEM()) {
		t.Errorf("next to the key is another CA's certificate: %v", err)
	}

	for _, args := range [][]string{
		{"create-client", "alice", "--cluster-key-file", "cluster.key"},
		{"renew", "certs/alice", "--cluster-key-file", "cluster.key"},
	} {
		mustRunCert(t, args...)
		node, err := ca.ClusterKeyIssuer("cluster.key", "n1", nil)()
		if err != nil {
			t.Fatal(err)
		}
		alice, err := secure.DirReader("certs/alice")()
		if err != nil || !bytes.Equal(alice.CA, node.CA) || alice.Check(time.Now()) != nil {
			t.Errorf("%q: the node and alice have different CAs: %v, %v", args, err, alice.Check(time.Now()))
		}
	}

	if status, _, errs := runCert(t, "create-client", "bob", "--cluster-key-file", "none.key"); status != cli.ExitFailed || !strings.Contains(errs, "none.key") {
		t.Errorf("without the key: status %d, %s", status, errs)
	}
}
