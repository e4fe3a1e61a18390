package security

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/fsync"
	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/internal/secure/ca"
)

// caKeyFile is the private key of the CA, in the same directory as its certificate.
const caKeyFile = "ca.key"

// certCommand holds the flags of the cert commands. dir contains the CA and a subdirectory for each node and user.
type certCommand struct {
	app     *cli.App
	dir     string
	keyFile string // cluster key to use instead of the CA in dir; may be empty
	replace bool
}

// writtenCertJSON is a new certificate in JSON output.
type writtenCertJSON struct {
	Name    string `json:"name"`
	Dir     string `json:"dir"`
	Expires string `json:"expires"`
}

func newCert(a *cli.App) *cobra.Command {
	c := &certCommand{app: a}
	cmd := &cobra.Command{
		Use:   "cert",
		Short: "Create and inspect TLS certificates",
		Long: "Create a cluster CA and issue node and client certificates. These commands work offline and write the following\n" +
			"files:\n\n" +
			"  certs/ca.crt, ca.key                 the CA; anyone with ca.key can impersonate any node or user\n" +
			"  certs/NAME/ca.crt, tls.crt, tls.key  the TLS files for node or user NAME\n\n" +
			"To use the certificates, start each node with 'kvd start --tls-dir certs/NAME', and run kvctl with --tls-dir\n" +
			"certs/NAME or --ca certs/ca.crt.",
		Example: "  kvctl cert create-ca\n  kvctl cert create-node n1 10.0.0.1 db1.example.com\n  kvctl cert create-client alice",
	}
	cli.AddCommands(cmd, c.newCreateCA(), c.newCreateNode(), c.newCreateClient(), newCertShow(a), c.newRenew(), c.newCreateKey())
	return cmd
}

func (c *certCommand) addCertsFlag(cmd *cobra.Command) *cobra.Command {
	cmd.Flags().StringVar(&c.dir, "certs", "certs", "`directory` containing the CA")
	return cmd
}

func (c *certCommand) addReplaceFlag(cmd *cobra.Command) *cobra.Command {
	cmd.Flags().BoolVar(&c.replace, "replace", false, "overwrite existing files")
	return c.addCertsFlag(cmd)
}

func (c *certCommand) newCreateCA() *cobra.Command {
	return c.addReplaceFlag(&cobra.Command{
		Use:   "create-ca",
		Short: "Create a cluster CA",
		Long: "Create a certificate authority (CA) that is valid for 10 years. Do not copy ca.key to the nodes.\n\n" +
			"To rotate the CA, see docs/operations/security.md#rotate-the-ca.",
		Args: cli.UsageArgs(cobra.NoArgs),
		RunE: func(*cobra.Command, []string) error {
			authority, err := ca.New(time.Now())
			if err != nil {
				return err
			}
			key, err := authority.Key()
			if err != nil {
				return err
			}

			err = c.write(c.dir,
				fsync.File{Name: secure.CAFile, Data: authority.TrustedPEM(), Mode: 0o644},
				fsync.File{Name: caKeyFile, Data: key, Mode: 0o600})
			if err != nil {
				return err
			}

			cert := authority.SigningCertificate()
			return c.print(cert.Subject.CommonName, c.dir, cert.NotAfter)
		},
	})
}

func (c *certCommand) newCreateNode() *cobra.Command {
	return c.addReplaceFlag(&cobra.Command{
		Use:   "create-node NAME HOST...",
		Short: "Create a node certificate",
		Long: "Create a node certificate that is valid for one year. NAME must match the node's 'kvd start --name'. Each HOST is a\n" +
			"hostname or IP address that clients use to reach the node. Native kvd clients only verify that the certificate\n" +
			"belongs to a node; all other clients verify the hostname.",
		Example: "  kvctl cert create-node n1 10.0.0.1 db1.example.com",
		Args:    cli.UsageArgs(cobra.MinimumNArgs(2)),
		RunE: func(_ *cobra.Command, args []string) error {
			name, hosts := args[0], args[1:]
			return c.issueCertificate(name, func(authority *ca.Authority, now time.Time) (secure.Files, error) {
				return authority.IssueNode(name, hosts, now)
			})
		},
	})
}

func (c *certCommand) newCreateClient() *cobra.Command {
	return c.addClusterKeyFlag(c.addReplaceFlag(&cobra.Command{
		Use:     "create-client NAME",
		Short:   "Create a client certificate",
		Long:    "Create a client certificate for user NAME that is valid for one year.",
		Example: "  kvctl cert create-client alice",
		Args:    cli.UsageArgs(cobra.ExactArgs(1)),
		RunE: func(_ *cobra.Command, args []string) error {
			return c.issueCertificate(args[0], func(authority *ca.Authority, now time.Time) (secure.Files, error) {
				return authority.IssueUser(args[0], now)
			})
		},
	}))
}

func (c *certCommand) newRenew() *cobra.Command {
	return c.addClusterKeyFlag(c.addCertsFlag(&cobra.Command{
		Use:   "renew DIR",
		Short: "Renew the certificate in a directory",
		Long: "Replace the key and certificate in DIR with new ones for the same node or user, valid for one year, and refresh\n" +
			"ca.crt from the CA. Afterward, copy DIR to the node's --tls-dir or give it to the user.",
		Example: "  kvctl cert renew certs/n1",
		Args:    cli.UsageArgs(cobra.ExactArgs(1)),
		RunE: func(_ *cobra.Command, args []string) error {
			authority, err := c.loadCA()
			if err != nil {
				return err
			}

			data, err := secure.ReadPEM(filepath.Join(args[0], secure.CertificateFile))
			if errors.Is(err, fs.ErrNotExist) {
				return &cli.FileError{
					Text: fmt.Sprintf("%s has no %s to renew: create one with 'kvctl cert create-node' or 'create-client'", args[0], secure.CertificateFile),
				}
			} else if err != nil {
				return err
			}

			old, err := secure.ParseCertificates(data)
			if err != nil {
				return fmt.Errorf("%s: %w", filepath.Join(args[0], secure.CertificateFile), err)
			}
			if !authority.Trusts(old[0]) {
				return &cli.FileError{Text: fmt.Sprintf("the certificate in %s was signed by %q, which is not in %s: point --certs at the issuing CA's directory",
					args[0], old[0].Issuer.CommonName, filepath.Join(c.dir, secure.CAFile))}
			}

			files, err := authority.Renew(old[0], time.Now())
			if err != nil {
				return err
			}
			c.replace = true
			return c.writeCertificate(args[0], files)
		},
	}))
}

// issueCertificate issues a node or user certificate and writes it to the subdirectory called name.
func (c *certCommand) issueCertificate(name string, sign func(*ca.Authority, time.Time) (secure.Files, error)) error {
	if err := secure.CheckName(name); err != nil {
		return &cli.UsageError{Err: err}
	}
	if name == secure.CAFile || name == caKeyFile {
		return cli.Usagef("%q is reserved for the CA: choose another name", name)
	}

	authority, err := c.loadCA()
	if err != nil {
		return err
	}
	files, err := sign(authority, time.Now())
	if err != nil {
		return &cli.UsageError{Err: err}
	}
	return c.writeCertificate(filepath.Join(c.dir, name), files)
}

// loadCA loads the signing CA from the cluster key if one was given, and from c.dir otherwise.
func (c *certCommand) loadCA() (*ca.Authority, error) {
	if c.keyFile != "" {
		return c.loadClusterKey()
	}

	crt, err := secure.ReadPEM(filepath.Join(c.dir, secure.CAFile))
	var key []byte
	if err == nil {
		key, err = secure.ReadPEM(filepath.Join(c.dir, caKeyFile))
	}
	if missing, ok := errors.AsType[*fs.PathError](err); ok && errors.Is(err, fs.ErrNotExist) {
		return nil, &cli.FileError{Text: fmt.Sprintf("%s is missing: create a CA with 'kvctl cert create-ca', or point --certs at an existing one",
			missing.Path)}
	}
	if err != nil {
		return nil, err
	}

	authority, err := ca.Load(crt, key)
	if err != nil {
		return nil, fmt.Errorf("CA in %s: %w", c.dir, err)
	}
	return authority, nil
}

func (c *certCommand) writeCertificate(dir string, f secure.Files) error {
	err := c.write(dir,
		fsync.File{Name: secure.CAFile, Data: f.CA, Mode: 0o644},
		fsync.File{Name: secure.CertificateFile, Data: f.Certificate, Mode: 0o644},
		fsync.File{Name: secure.KeyFile, Data: f.Key, Mode: 0o600})
	if err != nil {
		return err
	}

	certs, err := secure.ParseCertificates(f.Certificate)
	if err != nil {
		return err
	}
	identity, err := secure.IdentityOf(certs[0])
	if err != nil {
		return err
	}

	name := identity.Node + identity.User
	if name == "" {
		name = identity.String() // the certificate was not issued for kvd
	}
	return c.print(name, dir, certs[0].NotAfter)
}

func (c *certCommand) print(name, dir string, expires time.Time) error {
	until := expires.UTC().Format(time.DateOnly)
	result := writtenCertJSON{Name: name, Dir: dir, Expires: expires.UTC().Format(time.RFC3339)}
	text := fmt.Sprintf("%s: wrote %s, valid until %s", name, dir, until)
	return c.app.PrintRow(result, []string{"NAME", "DIRECTORY", "EXPIRES"}, []any{name, dir, until}, text)
}

// write writes files to a directory. Unless c.replace is set, it fails if one of them exists.
func (c *certCommand) write(dir string, files ...fsync.File) error {
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}

	var existing []string
	for _, f := range files {
		if _, err := os.Lstat(filepath.Join(dir, f.Name)); err == nil {
			existing = append(existing, f.Name)
		} else if !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	if len(existing) > 0 && !c.replace {
		return &cli.FileError{Text: fmt.Sprintf("%s already contains %s: use --replace to overwrite, or choose another name or directory",
			dir, strings.Join(existing, ", "))}
	}
	return fsync.ReplaceFiles(dir, files...)
}
