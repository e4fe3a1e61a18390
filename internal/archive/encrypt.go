package archive

import (
	"bytes"
	"context"
	"crypto/aes"
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/sha256"
	"fmt"

	"github.com/kvd-io/kvd/internal/textfile"
)

// encryptedHeader is the magic prefix of every encrypted object.
var encryptedHeader = []byte("kvd sealed 1\n")

// MinKeyBytes is the minimum length of the secret for an encrypted archive.
const MinKeyBytes = 32

// encryptedStore is a Store that encrypts each object with AES-256-GCM. Others with access to the underlying store can
// see names, sizes and times, and delete objects. They cannot read objects, or change them without being noticed.
type encryptedStore struct {
	Store
	aead     cipher.AEAD
	wrongKey KeyError // the error for objects that cannot be decrypted
}

// NewEncryptedStore returns a store that encrypts its objects with a key derived from secret.
func NewEncryptedStore(s Store, secret []byte) (Store, error) {
	if len(secret) < MinKeyBytes {
		return nil, fmt.Errorf("the secret is %d bytes, but must be at least %d: generate one with 'openssl rand -hex 32'",
			len(secret), MinKeyBytes)
	}

	const aes256KeyBytes = 32
	key, err := hkdf.Key(sha256.New, secret, nil /* salt */, "kvd archive", aes256KeyBytes)
	if err != nil {
		return nil, err
	}
	block, err := aes.NewCipher(key)
	if err != nil {
		return nil, err
	}

	wrongKey := errWrongKey
	if textfile.HasByteOrderMark(secret) { // some editors add a byte-order mark when they save a key file
		wrongKey += "; the key file begins with a byte-order mark, which counts as part of the key: save it as UTF-8 without one"
	}
	aead, err := cipher.NewGCMWithRandomNonce(block)
	return encryptedStore{Store: s, aead: aead, wrongKey: wrongKey}, err
}

// Put implements Store. The object's name is authenticated with its content, so that an attacker cannot swap two objects.
func (s encryptedStore) Put(ctx context.Context, name string, data []byte) error {
	// The AEAD generates a random nonce and stores it in the ciphertext.
	sealed := s.aead.Seal(bytes.Clone(encryptedHeader), nil /* nonce */, data, []byte(name))
	return s.Store.Put(ctx, name, sealed)
}

// Get implements Store.
func (s encryptedStore) Get(ctx context.Context, name string) ([]byte, error) {
	data, err := s.Store.Get(ctx, name)
	if err != nil {
		return nil, err
	}

	ciphertext, ok := bytes.CutPrefix(data, encryptedHeader)
	if !ok {
		return nil, errNotEncrypted
	}
	plaintext, err := s.aead.Open(nil /* dst */, nil /* nonce */, ciphertext, []byte(name))
	if err != nil {
		return nil, s.wrongKey
	}
	return plaintext, nil
}

// KeyError is the error for an object that cannot be read because the key is missing, wrong or not needed.
type KeyError string

func (e KeyError) Error() string { return string(e) }

const (
	errEncrypted    KeyError = "the archive is encrypted: specify its key"
	errNotEncrypted KeyError = "not encrypted, or corrupt: an archive that was written without a key must be read without one"
	errWrongKey     KeyError = "cannot be decrypted: wrong key or corrupt data"
)
