package secure

import (
	"bytes"
	"crypto/x509"
	"encoding/asn1"
	"encoding/pem"
	"errors"
	"fmt"
	"regexp"

	"github.com/kvd-io/kvd/internal/textfile"
)

// maxPEMBytes bounds the size of a file.
const maxPEMBytes = 1 << 20

// ReadPEM returns the content of a file with certificates or a key. It repairs files that were joined without a line end
// between them, and rejects indented blocks, as copied from YAML files. Package pem would silently skip both.
func ReadPEM(file string) ([]byte, error) {
	data, err := textfile.ReadBytes(file, maxPEMBytes)
	if err != nil {
		return nil, err
	}

	// Text before the first block, such as OpenSSL's "Private-Key:", can also parse as DER.
	var der asn1.RawValue
	_, err = asn1.Unmarshal(data, &der)
	if err == nil && der.Tag == asn1.TagSequence && !bytes.Contains(data, beginPEM) {
		return nil, fmt.Errorf("%s is binary (DER), but must be PEM: convert it with 'openssl x509 -inform DER'", file)
	}

	data, err = textfile.ToUTF8(data)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", file, err)
	}
	data = comment.ReplaceAll(data, nil)
	if match := indented.FindIndex(data); match != nil {
		line := 1 + bytes.Count(data[:match[0]], []byte("\n"))
		return nil, fmt.Errorf("%s: line %d is indented, as if copied from a YAML file: remove the leading spaces", file, line)
	}
	return bytes.ReplaceAll(data, []byte("----------BEGIN "), []byte("-----\n-----BEGIN ")), nil
}

var (
	beginPEM = []byte("-----BEGIN ")
	indented = regexp.MustCompile(`(?m)^[ \t]+-----(BEGIN|END) `)
	comment  = regexp.MustCompile(`(?m)^[ \t]*#.*`) // a comment may contain a disabled block
)

// ParseCertificates parses the certificates in the output of ReadPEM. Unlike package pem, it rejects malformed blocks,
// because skipping one would drop a CA. It also rejects other block types, which may be private keys.
func ParseCertificates(data []byte) ([]*x509.Certificate, error) {
	parts := bytes.Split(data, beginPEM)[1:]
	if len(parts) == 0 {
		return nil, errors.New("no PEM-encoded certificate found")
	}

	certs := make([]*x509.Certificate, len(parts))
	for i, part := range parts {
		block, _ := pem.Decode(append(bytes.Clone(beginPEM), part...))
		if block == nil {
			return nil, fmt.Errorf("cannot parse certificate %d of %d: is it truncated?", i+1, len(parts))
		}
		if block.Type != "CERTIFICATE" {
			return nil, fmt.Errorf("found a %s: expected only certificates", block.Type)
		}

		var err error
		certs[i], err = x509.ParseCertificate(block.Bytes)
		if err != nil {
			return nil, fmt.Errorf("certificate %d of %d: %w", i+1, len(parts), err)
		}
	}
	return certs, nil
}
