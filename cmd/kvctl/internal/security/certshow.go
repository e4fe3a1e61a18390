package security

import (
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/secure"
)

// certJSON describes a certificate in JSON output.
type certJSON struct {
	File      string   `json:"file"`
	Owner     string   `json:"of"`
	SignedBy  string   `json:"signed_by"`
	NotBefore string   `json:"from"`
	Expires   string   `json:"expires"`
	Hosts     []string `json:"hosts"`
	SHA256    string   `json:"sha256"`
}

func newCertShow(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "show FILE|DIR...",
		Short: "Inspect and validate certificates",
		Long: "Show the subject, issuer and expiration date of the certificates in the given files or directories. Two peers trust\n" +
			"each other if each one's ca.crt contains the CA that issued the other's certificate. To confirm this, compare names\n" +
			"and fingerprints.\n\n" +
			"Exits with status 1 if the files in a directory do not match, or if its certificate is expired or not yet valid.",
		Example: "  kvctl cert show certs/n1\n  kvctl cert show certs/n1/ca.crt certs/alice/ca.crt",
		Args:    cli.UsageArgs(cobra.MinimumNArgs(1)),
		RunE: func(_ *cobra.Command, args []string) error {
			var shown []certJSON
			var errs error
			for _, arg := range args {
				found, err := certificatesIn(arg, time.Now())
				shown = append(shown, found...)
				errs = errors.Join(errs, err)
			}

			if len(shown) == 0 {
				return errs
			}
			return errors.Join(printCertificates(a, shown), errs)
		},
	}
}

// certificatesIn returns the certificates in a file or directory. If a directory's files are mismatched or expired, it
// returns both the certificates and an error.
func certificatesIn(path string, now time.Time) ([]certJSON, error) {
	if info, err := os.Stat(path); err != nil || !info.IsDir() {
		data, err := secure.ReadPEM(path)
		if err != nil {
			return nil, err
		}
		return parseCertificates(path, data)
	}

	readFiles := secure.DirReader(path)
	files, err := readFiles()
	if err != nil {
		return nil, err
	}

	shown, err := parseCertificates(filepath.Join(path, secure.CAFile), files.CA)
	if err != nil {
		return nil, err
	}
	if len(files.Certificate) > 0 {
		leafCerts, err := parseCertificates(filepath.Join(path, secure.CertificateFile), files.Certificate)
		if err != nil {
			return shown, err
		}
		shown = append(shown, leafCerts...)
	}
	return shown, files.Check(now)
}

func parseCertificates(file string, data []byte) ([]certJSON, error) {
	certs, err := secure.ParseCertificates(data)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", file, err)
	}

	shown := make([]certJSON, len(certs))
	for i, cert := range certs {
		digest := sha256.Sum256(cert.Raw)
		shown[i] = certJSON{
			File:      file,
			Owner:     certOwner(cert),
			SignedBy:  cert.Issuer.CommonName,
			NotBefore: cert.NotBefore.UTC().Format(time.RFC3339),
			Expires:   cert.NotAfter.UTC().Format(time.RFC3339),
			Hosts:     append([]string{}, cert.DNSNames...),
			SHA256:    hex.EncodeToString(digest[:]),
		}
		for _, ip := range cert.IPAddresses {
			shown[i].Hosts = append(shown[i].Hosts, ip.String())
		}
	}
	return shown, nil
}

func certOwner(cert *x509.Certificate) string {
	if cert.IsCA {
		return cert.Subject.CommonName
	}
	identity, err := secure.IdentityOf(cert)
	if err != nil {
		return "unknown: " + err.Error()
	}
	return identity.String()
}

func printCertificates(a *cli.App, shown []certJSON) error {
	if a.Output == cli.OutputJSON {
		return a.PrintJSON(struct {
			Certificates []certJSON `json:"certificates"`
		}{shown})
	}

	t := a.NewTable("FILE", "SUBJECT", "ISSUER", "EXPIRES", "FINGERPRINT", "HOSTS")
	for _, c := range shown {
		day, _, _ := strings.Cut(c.Expires, "T")
		fingerprint := c.SHA256[:16]
		hosts := cli.OrDash(strings.Join(c.Hosts, " "))
		t.AddRow(c.File, cli.FormatCell(c.Owner), cli.FormatCell(c.SignedBy), day, fingerprint, cli.FormatCell(hosts))
	}
	return t.Flush()
}
