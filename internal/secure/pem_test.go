package secure_test

import (
	"bytes"
	"encoding/pem"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/internal/secure"
)

// TestPastedCertificates: a file with two CAs is read completely however it was joined, or rejected with the reason.
func TestPastedCertificates(t *testing.T) {
	old, next := newAuthority(t, caStart).TrustedPEM(), newAuthority(t, caStart).TrustedPEM()
	indented := bytes.ReplaceAll(next, []byte("\n"), []byte("\n    "))
	block, _ := pem.Decode(next)
	file := filepath.Join(t.TempDir(), "ca.crt")

	for _, c := range []struct {
		name string
		data []byte
		want string // expected error substring; empty: no error
	}{
		{"as it is", concat(old, next), ""},
		{"with text between them", concat([]byte("old:\n"), old, []byte("\nnew: made today\n"), next), ""},
		{"with a title that parses as DER", concat([]byte("Production CA\n"), old, next), ""},
		{"without the last line end", concat(bytes.TrimSpace(old), next), ""},
		{"indented", concat(old, []byte("    "), indented), "is indented"},
		{"with the line ends of Windows", bytes.ReplaceAll(concat(old, next), []byte("\n"), []byte("\r\n")), ""},
		{"the second is truncated", concat(old, next[:len(next)/2]), "cannot parse certificate 2 of 2"},
		{"the first is truncated", concat(old[:len(old)/2], []byte("\n"), next), "cannot parse certificate 1 of 2"},
		{"a letter is missing", concat(old, bytes.Replace(next, []byte("MII"), []byte("MI"), 1)), "certificate 2 of 2"},
		{"quoted in a mail", concat(old, []byte("> "), bytes.ReplaceAll(next, []byte("\n"), []byte("\n> "))), "certificate 2 of 2"},
		{"binary", block.Bytes, "binary (DER)"},
		{"empty", nil, "no PEM-encoded certificate"},
	} {
		if err := os.WriteFile(file, c.data, 0o600); err != nil {
			t.Fatal(err)
		}

		data, err := secure.ReadPEM(file)
		if err == nil {
			certs, parseErr := secure.ParseCertificates(data)
			err = parseErr
			if err == nil && len(certs) != 2 {
				t.Errorf("%s: %d certificates", c.name, len(certs))
			}
		}
		if (err == nil) != (c.want == "") || (err != nil && !strings.Contains(err.Error(), c.want)) {
			t.Errorf("%s: %v, want %q", c.name, err, c.want)
		}
	}

	commented := append([]byte("# "), bytes.ReplaceAll(old, []byte("\n"), []byte("\n# "))...)
	if err := os.WriteFile(file, concat(commented, []byte("\n"), next), 0o600); err != nil {
		t.Fatal(err)
	}
	if data, err := secure.ReadPEM(file); err != nil {
		t.Error(err)
	} else if certs, err := secure.ParseCertificates(data); err != nil || len(certs) != 1 {
		t.Errorf("a CA in comments counts: %d, %v", len(certs), err)
	}
}

func concat(parts ...[]byte) []byte { return bytes.Join(parts, nil) }

// TestUnsupportedFilesOfOtherTools: unsupported files of other tools are rejected with the reason.
func TestUnsupportedFilesOfOtherTools(t *testing.T) {
	a := newAuthority(t, caStart)
	files := requireFiles(t)(a.IssueNode("n1", nil, caStart))
	key, _ := pem.Decode(files.Key)

	for _, c := range []struct {
		name        string
		certificate []byte
		key         []byte
		want        string
	}{
		{"the CA stands first", concat(a.TrustedPEM(), files.Certificate), files.Key, "tls.key matches certificate 2 in tls.crt: that certificate must come first"},
		{"PKCS #8 with a password", files.Certificate, pem.EncodeToMemory(&pem.Block{Type: "ENCRYPTED PRIVATE KEY", Bytes: key.Bytes[1:]}),
			"tls.key is password-protected"},
		{"openssl's own form with a password", files.Certificate,
			pem.EncodeToMemory(&pem.Block{
				Type:    "EC PRIVATE KEY",
				Headers: map[string]string{"Proc-Type": "4,ENCRYPTED", "DEK-Info": "AES-256-CBC,00"},
				Bytes:   key.Bytes[1:],
			}), "tls.key is password-protected"},
		{"half of the chain", concat(files.Certificate, a.TrustedPEM()[:200]), files.Key, "tls.crt: cannot parse certificate 2 of 2"},
	} {
		dir := t.TempDir()
		writeFiles(t, dir, secure.Files{CA: files.CA, Certificate: c.certificate, Key: c.key})
		_, err := secure.Open(secure.Config{Read: secure.DirReader(dir), Node: "n1", WallClock: newClock(caStart).now})
		if err == nil || !strings.Contains(err.Error(), c.want) || !strings.Contains(err.Error(), dir) {
			t.Errorf("%s: %v, want %q and the folder", c.name, err, c.want)
		}
	}
}
