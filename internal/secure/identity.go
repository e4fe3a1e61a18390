package secure

import (
	"crypto/x509"
	"fmt"
	"net"
	"net/url"
	"strings"
	"unicode"
	"unicode/utf8"
)

// MaxNameBytes is the maximum length in bytes of the name of a node or user in a certificate (X.520).
const MaxNameBytes = 64

const (
	scheme     = "kvd"
	nodePrefix = "node/"
	userPrefix = "user/"
)

// Identity is the owner of a certificate. At most one of its fields is set.
type Identity struct {
	Node string // NAME in the URI kvd:node/NAME
	User string // NAME in the URI kvd:user/NAME
	// Names are the names in a certificate that was not created for kvd: spiffe://..., dns:... and cn:... It belongs to a
	// user only if the user's record lists one of them.
	Names []string
}

// String returns a description for messages.
func (i Identity) String() string {
	switch {
	case i.Node != "":
		return "node " + i.Node
	case i.User != "":
		return "user " + i.User
	case len(i.Names) > 0:
		return fmt.Sprintf("%q", i.Names[0])
	default:
		return "an unnamed client"
	}
}

// URI returns the name as it appears in the certificate of a node or user.
func (i Identity) URI() (*url.URL, error) {
	kind, name := nodePrefix, i.Node
	if i.User != "" {
		kind, name = userPrefix, i.User
	}
	if err := CheckName(name); err != nil {
		return nil, err
	}
	return &url.URL{Scheme: scheme, Opaque: kind + url.PathEscape(name)}, nil
}

// CheckName returns an error if a node or user cannot have this name in a certificate.
func CheckName(name string) error {
	switch {
	case name == "" || len(name) > MaxNameBytes:
		return fmt.Errorf("name %.40q is %d bytes long: must be 1 to %d", name, len(name), MaxNameBytes)
	case !utf8.ValidString(name) || strings.ContainsFunc(name, isUnprintable):
		return fmt.Errorf("name %q contains unprintable characters", name)
	case strings.ContainsAny(name, `/\`) || strings.Trim(name, ".") == "" || strings.TrimSpace(name) != name:
		return fmt.Errorf(`invalid name %q: must not contain / or \, begin or end with a space, or consist only of dots`, name)
	}
	return nil
}

// IdentityOf returns the owner of a certificate. It fails if the certificate has an invalid kvd name or more than one, so
// that the identity is never ambiguous.
func IdentityOf(cert *x509.Certificate) (Identity, error) {
	var identities []Identity
	var names []string
	for _, uri := range cert.URIs {
		switch uri.Scheme {
		case scheme:
			identity, err := parseURI(uri)
			if err != nil {
				return Identity{}, err
			}
			identities = append(identities, identity)
		case "spiffe":
			if isSPIFFE(uri) {
				names = append(names, uri.String())
			}
		}
	}

	switch len(identities) {
	case 0:
	// The certificate was not issued for kvd, so fall back to its other names.
	case 1:
		// Any host names are addresses of the node, not identities.
		return identities[0], nil
	default:
		return Identity{}, fmt.Errorf("certificate identifies both %v and %v: expected one name", identities[0], identities[1])
	}

	for _, host := range cert.DNSNames {
		if net.ParseIP(host) == nil && printable(host) {
			names = append(names, "dns:"+strings.ToLower(host))
		}
	}
	if name := cert.Subject.CommonName; printable(name) {
		names = append(names, "cn:"+name)
	}
	return Identity{Names: names}, nil
}

// parseURI parses a name, and accepts only the spelling that URI returns.
func parseURI(uri *url.URL) (Identity, error) {
	var identity Identity
	var err error
	if text, ok := strings.CutPrefix(uri.Opaque, nodePrefix); ok {
		identity.Node, err = url.PathUnescape(text)
	} else if text, ok := strings.CutPrefix(uri.Opaque, userPrefix); ok {
		identity.User, err = url.PathUnescape(text)
	}

	if err == nil {
		var canonical *url.URL
		canonical, err = identity.URI()
		if err == nil && canonical.String() == uri.String() {
			return identity, nil
		}
	}
	return Identity{}, fmt.Errorf("invalid certificate name %q: expected kvd:node/NAME or kvd:user/NAME", uri)
}

// isSPIFFE reports whether a URI is a SPIFFE ID in its normal form, so that each ID has a single spelling.
func isSPIFFE(uri *url.URL) bool {
	text := uri.String()
	plainHost := uri.Host != "" && uri.Port() == "" && uri.User == nil
	lowercaseHost := uri.Host == strings.ToLower(uri.Host)
	plainText := printable(text) && !strings.ContainsAny(text, "%?#")
	return plainHost && lowercaseHost && plainText
}

// printable reports whether a name from another CA can be stored in records and logs.
func printable(name string) bool {
	const maxBytes = 2048
	if name == "" || len(name) > maxBytes {
		return false
	}
	return utf8.ValidString(name) && !strings.ContainsFunc(name, isUnprintable)
}

func isUnprintable(r rune) bool { return !unicode.IsPrint(r) }

// CheckForeignName returns an error if name could never appear in Identity.Names.
func CheckForeignName(name string) error {
	kind, rest, _ := strings.Cut(name, ":")
	switch kind {
	case "spiffe":
		if uri, err := url.Parse(name); err == nil && uri.String() == name && isSPIFFE(uri) {
			return nil
		}
	case "dns":
		if printable(rest) && net.ParseIP(rest) == nil && strings.ToLower(rest) == rest {
			return nil
		}
	case "cn":
		if printable(rest) {
			return nil
		}
	}
	return fmt.Errorf("invalid certificate name %.100q: expected cn:NAME, dns:HOST or spiffe://DOMAIN/PATH, "+
		"in lowercase except for NAME and PATH", name)
}
