package ca

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/hkdf"
	"crypto/rand"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"math/big"
	"strings"
	"time"

	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/internal/textfile"
)

const (
	// KeyBytes is the length of a new cluster key, which is encoded in hexadecimal.
	KeyBytes = 32
	// minSecretBytes is the minimum number of characters in a cluster key: 128 bits in hexadecimal.
	minSecretBytes = 32
	// maxSecrets and maxKeyFileBytes bound the number of secrets and the size of the file.
	maxSecrets      = 16
	maxKeyFileBytes = 64 << 10
)

// nodeValidFrom is when the validity of nodes' certificates begins. Some TLS libraries do not support earlier times.
var nodeValidFrom = time.Unix(0, 0)

// ClusterKeyIssuer returns a function for secure.Config.Read. It issues a certificate for a node with a secret that all
// nodes share. Any user who can read the file can impersonate any node and user. The certificate never expires, because the
// secret does not expire, either. So TLS does not depend on any clock.
func ClusterKeyIssuer(file, node string, hosts []string) func() (secure.Files, error) {
	var cached secure.Files
	return func() (secure.Files, error) {
		authority, err := LoadClusterKey(file)
		if err != nil {
			return secure.Files{}, err
		}
		if bytes.Equal(authority.trustedPEM, cached.CA) {
			return cached, nil
		}

		t, err := identityTemplate(secure.Identity{Node: node}, hosts)
		if err != nil {
			return secure.Files{}, err
		}
		t.NotBefore, t.NotAfter = nodeValidFrom, secure.ClusterKeyCAEnd
		files, err := authority.sign(t)
		if err != nil {
			return secure.Files{}, err
		}

		files.Location = file
		files.Hint = authority.Hint
		cached = files
		return cached, nil
	}
}

// LoadClusterKey returns the CA that is derived from the cluster key in a file.
func LoadClusterKey(file string) (*Authority, error) {
	data, err := textfile.ReadBytes(file, maxKeyFileBytes)
	if err != nil {
		return nil, err
	}
	a, err := DeriveFromKey(data)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", file, err)
	}
	return a, nil
}

// DeriveFromKey derives a CA from a cluster key. Each line is a secret with its own CA. The first one is used to sign,
// and all are trusted, so that the key of a cluster can be replaced node by node.
//
// A key that earlier releases accept must keep yielding the same secrets, or upgraded nodes could not connect to the rest.
// Such a key is used byte for byte, even if it has a byte-order mark or lacks a newline, which Hint points out. Other keys
// are converted to UTF-8 first.
func DeriveFromKey(key []byte) (*Authority, error) {
	secrets, hasBOM, err := parseSecrets(key)
	if err != nil {
		return nil, err
	}

	var first *Authority
	var trustedPEM []byte
	for i, secret := range secrets {
		authority, err := deriveAuthority(secret)
		if err != nil {
			return nil, err
		}
		if first == nil {
			first = authority
		}
		trustedPEM = append(trustedPEM, authority.trustedPEM...)
		if looksJoined(secret) {
			first.Hint = fmt.Sprintf("cluster key %d is as long as several keys: is a newline missing between them?", i+1)
		}
	}

	first.trustedPEM = trustedPEM
	if hasBOM {
		first.Hint = "the file begins with a byte-order mark, which counts as part of the secret: save it as UTF-8 without one, unless " +
			"the other nodes have it too"
	}
	return first, nil
}

// parseSecrets splits a cluster key into secrets. hasBOM reports whether a byte-order mark remains part of the first one.
func parseSecrets(key []byte) (secrets []string, hasBOM bool, err error) {
	secrets = strings.Fields(string(key))
	err = checkSecrets(secrets)
	hasBOM = textfile.HasByteOrderMark(key)
	if err == nil || !hasBOM {
		return secrets, hasBOM, err
	}

	text, err := textfile.ToUTF8(key)
	if err != nil {
		return nil, false, err
	}
	secrets = strings.Fields(string(text))
	return secrets, false, checkSecrets(secrets)
}

func checkSecrets(secrets []string) error {
	if len(secrets) == 0 {
		return errors.New("no cluster key found: create one with 'kvctl cert create-key FILE'")
	}
	if len(secrets) > maxSecrets {
		return fmt.Errorf("found %d cluster keys: at most %d are allowed", len(secrets), maxSecrets)
	}

	for i, secret := range secrets {
		if len(secret) < minSecretBytes {
			return fmt.Errorf("cluster key %d has %d characters, but needs at least %d: create one with 'kvctl cert create-key FILE'",
				i+1, len(secret), minSecretBytes)
		}
	}
	return nil
}

// looksJoined reports whether a secret looks like several generated keys without line ends between them.
func looksJoined(secret string) bool {
	const digits = 2 * KeyBytes
	multipleKeyLengths := len(secret) > digits && len(secret)%digits == 0
	isHex := strings.Trim(secret, "0123456789abcdef") == ""
	return multipleKeyLengths && isHex
}

// deriveAuthority derives a CA from one secret. About one in 2^32 HKDF outputs is not a valid P-256 key, so it retries with
// the next digit as a counter.
func deriveAuthority(secret string) (*Authority, error) {
	for digit := '0'; ; digit++ {
		info := "kvd cluster CA " + string(digit)
		raw, err := hkdf.Key(sha256.New, []byte(secret), nil /* salt */, info, 32 /* keyLength */)
		if err != nil {
			return nil, err
		}

		key, err := ecdsa.ParseRawPrivateKey(elliptic.P256(), raw)
		if err == nil {
			return selfSigned(key, big.NewInt(1), secure.ClusterKeyCAStart, secure.ClusterKeyCAEnd)
		}
		if digit == '9' {
			return nil, err
		}
	}
}

// NewClusterKey returns a new cluster key, and the CA certificate with which clients verify the nodes.
func NewClusterKey() (key, certificate []byte, err error) {
	secret := make([]byte, KeyBytes)
	rand.Read(secret) // never fails
	key = []byte(hex.EncodeToString(secret) + "\n")
	a, err := DeriveFromKey(key)
	if err != nil {
		return nil, nil, err
	}
	return key, a.TrustedPEM(), nil
}

// UsersFile returns the path of the initial users that belong to a cluster key: cluster.users.yaml for cluster.key.
func UsersFile(keyFile string) string { return strings.TrimSuffix(keyFile, ".key") + ".users.yaml" }
