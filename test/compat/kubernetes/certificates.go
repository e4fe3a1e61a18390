package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"os"
	"path/filepath"
	"slices"
)

// certificateUser is the name in the client certificate of the kube-apiservers.
const certificateUser = "kubernetes"

// certificates are the files that 'kvctl cert' creates. The zero value means no TLS.
type certificates struct {
	dir    string
	client *tls.Config // presents the kube-apiservers' client certificate
}

func makeCertificates(ctx context.Context, o options) (certificates, error) {
	if !o.tls {
		return certificates{}, nil
	}

	c := certificates{dir: filepath.Join(o.dir, "certs")}
	for _, args := range [][]string{
		{"create-ca"},
		{"create-node", "n1", "127.0.0.1"}, {"create-node", "n2", "127.0.0.1"}, {"create-node", "n3", "127.0.0.1"},
		{"create-client", certificateUser},
	} {
		if _, err := commandOutput(ctx, o.kvctl(), slices.Concat([]string{"cert"}, args, []string{"--certs", c.dir})...); err != nil {
			return c, err
		}
	}

	pair, err := tls.LoadX509KeyPair(c.file("tls.crt"), c.file("tls.key"))
	if err != nil {
		return c, err
	}
	ca, err := os.ReadFile(c.file("ca.crt"))
	if err != nil {
		return c, err
	}
	roots := x509.NewCertPool()
	if !roots.AppendCertsFromPEM(ca) {
		return c, fmt.Errorf("%s has no certificate", c.file("ca.crt"))
	}

	c.client = &tls.Config{Certificates: []tls.Certificate{pair}, RootCAs: roots}
	return c, nil
}

// file returns the path of a file that belongs to the client certificate of the kube-apiservers.
func (c certificates) file(name string) string { return filepath.Join(c.dir, certificateUser, name) }

func (c certificates) scheme() string {
	if c.client == nil {
		return "http://"
	}
	return "https://"
}

// nodeFlags returns the TLS flags of a node.
func (c certificates) nodeFlags(name string) []string {
	if c.client == nil {
		return []string{"--insecure"}
	}
	return []string{"--tls-dir", filepath.Join(c.dir, name)}
}

// kvctlFlags returns the TLS flags of kvctl.
func (c certificates) kvctlFlags() []string {
	if c.client == nil {
		return nil
	}
	return []string{"--tls-dir", filepath.Join(c.dir, certificateUser)}
}

// apiserverFlags returns the TLS flags of a kube-apiserver for its connection to kvd.
func (c certificates) apiserverFlags() []string {
	if c.client == nil {
		return nil
	}
	return []string{"--etcd-cafile=" + c.file("ca.crt"), "--etcd-certfile=" + c.file("tls.crt"), "--etcd-keyfile=" + c.file("tls.key")}
}
