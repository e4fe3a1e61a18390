package cluster

import (
	"errors"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"time"

	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/internal/secure/ca"
)

// createCertificates creates a CA, and a certificate directory for each node and for clients.
func (c *Cluster) createCertificates() {
	c.t.Helper()
	var err error
	c.CA, err = ca.New(time.Now())
	if err != nil {
		c.t.Fatal(err)
	}

	certs := filepath.Join(c.options.Dir, "certs")
	for i, n := range c.nodes {
		n.TLSDir = filepath.Join(certs, n.Name)
		c.RenewCertificate(i)
	}

	c.TLSDir = filepath.Join(certs, "client")
	files, err := c.CA.IssueUser("client", time.Now())
	if err := errors.Join(err, WriteCertificates(c.TLSDir, files)); err != nil {
		c.t.Fatal(err)
	}

	source, err := secure.Open(secure.Config{Read: secure.DirReader(c.TLSDir)})
	if err != nil {
		c.t.Fatal(err)
	}
	c.t.Cleanup(source.Close)
	host, _, err := net.SplitHostPort(c.nodes[0].HTTPAddr)
	if err != nil {
		c.t.Fatal(err)
	}
	config := source.ConfigToServer(host)
	config.NextProtos = nil // HTTP/1.1
	c.http = &http.Client{Transport: &http.Transport{TLSClientConfig: config}}
	c.t.Cleanup(c.http.CloseIdleConnections)
}

// RenewCertificate replaces the certificate in node i's directory with a new one from the same CA.
func (c *Cluster) RenewCertificate(i int) {
	c.t.Helper()
	n := c.nodes[i]
	host, _, err := net.SplitHostPort(n.ClientAddr)
	if err != nil {
		c.t.Fatal(err)
	}
	files, err := c.CA.IssueNode(n.Name, []string{host}, time.Now())
	if err := errors.Join(err, WriteCertificates(n.TLSDir, files)); err != nil {
		c.t.Fatal(err)
	}
}

// WriteCertificates writes certificates to dir, with the file names that kvd and kvctl expect.
func WriteCertificates(dir string, f secure.Files) error {
	err := os.MkdirAll(dir, 0o700)
	for name, data := range map[string][]byte{secure.CAFile: f.CA, secure.CertificateFile: f.Certificate, secure.KeyFile: f.Key} {
		err = errors.Join(err, os.WriteFile(filepath.Join(dir, name), data, 0o600))
	}
	return err
}
