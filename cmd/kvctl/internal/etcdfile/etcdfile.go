// Package etcdfile reads keys from an etcd snapshot, as written by `etcdctl snapshot save`.
package etcdfile

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io"

	"google.golang.org/protobuf/encoding/protowire"
)

// Key is the newest version of a key.
type Key struct {
	Name   string
	Value  []byte
	Leased bool  // the key was attached to a lease
	Lease  Lease // only the ID is set if the snapshot lacks the lease
}

const (
	// bboltMagic is the magic number of bbolt. It follows the header of the first page.
	bboltMagic  = 0xED0CDAED
	magicOffset = 16
	// HeadBytes is how many bytes of a file IsSnapshot needs.
	HeadBytes = magicOffset + 4
	// pageSizeUnit divides every page size. Any remainder of the file size is the snapshot's trailing SHA-256 hash.
	pageSizeUnit = 512
	// revisionBytes is the length of an encoded revision, which is the bbolt key of each version. Tombstones have one extra
	// byte.
	revisionBytes = 17
)

var (
	errStopped = errors.New("stopped")
	errCorrupt = errors.New("the snapshot is corrupt or truncated: take a new one with 'etcdctl snapshot save'")
)

// IsSnapshot reports whether head may be the beginning of a snapshot.
func IsSnapshot(head []byte) bool {
	return len(head) >= HeadBytes && binary.LittleEndian.Uint32(head[magicOffset:]) == bboltMagic
}

// Read calls yield for each key in a snapshot of the given size, most recently modified first, until yield returns false.
//
// A snapshot is a bbolt file whose "key" bucket holds every retained version of every key, ordered by revision. Read walks
// it backward, so the first version that it sees of a key is the current one. For the history "put a, put b, delete a", it
// sees a's tombstone, yields b, and skips the put of a.
func Read(file io.ReaderAt, size int64, yield func(Key) bool) error {
	db, err := openTree(file)
	if err != nil {
		return err
	}
	if err := verifyFile(file, size, db.pageCount*db.pageSize); err != nil {
		return err
	}

	leases, err := readLeases(db)
	if err != nil {
		return err
	}

	seen := make(map[string]struct{})
	found, err := db.eachInBucket("key", func(revision, data []byte) error {
		k, err := parseKeyValue(data)
		if err != nil {
			return err
		}
		if _, superseded := seen[k.Name]; superseded {
			return nil
		}
		seen[k.Name] = struct{}{}

		if isTombstone := len(revision) > revisionBytes; isTombstone {
			return nil
		}
		if lease, ok := leases[k.Lease.ID]; ok {
			k.Lease = lease
		}
		if !yield(k) {
			return errStopped
		}
		return nil
	})

	// Reread the meta pages to detect a concurrent writer.
	reopened, reopenErr := openTree(file)
	switch {
	case errors.Is(err, errStopped):
		return nil
	case reopenErr == nil && reopened.txid != db.txid:
		return errors.New("another process is writing to the file: use 'etcdctl snapshot save'")
	case err == nil && !found:
		return errors.New(`not an etcd snapshot: the bbolt file has no "key" bucket`)
	}
	return err
}

// verifyFile checks that the file holds pageBytes of pages and that its trailing hash matches. A plain copy of an etcd
// database file has no hash.
func verifyFile(file io.ReaderAt, size, pageBytes int64) error {
	trailerBytes := size % pageSizeUnit
	partialHash := trailerBytes != 0 && trailerBytes != sha256.Size
	switch {
	case size < pageBytes || partialHash:
		return fmt.Errorf("the snapshot is truncated: got %d of %d bytes", size, pageBytes+sha256.Size)
	case trailerBytes == 0:
		return nil
	}

	sum := sha256.New()
	want := make([]byte, sha256.Size)
	if _, err := io.Copy(sum, io.NewSectionReader(file, 0, size-sha256.Size)); err != nil {
		return err
	}
	if _, err := file.ReadAt(want, size-sha256.Size); err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	if !bytes.Equal(sum.Sum(nil), want) {
		return errCorrupt
	}
	return nil
}

// Field numbers of etcd's KeyValue protobuf message.
const (
	fieldKey   = 1
	fieldValue = 5
	fieldLease = 6
)

func parseKeyValue(data []byte) (k Key, err error) {
	for len(data) > 0 {
		number, kind, n := protowire.ConsumeTag(data)
		if n < 0 {
			return k, errCorrupt
		}
		data = data[n:]

		switch {
		case number == fieldKey && kind == protowire.BytesType:
			var name []byte
			name, n = protowire.ConsumeBytes(data)
			k.Name = string(name)
		case number == fieldValue && kind == protowire.BytesType:
			k.Value, n = protowire.ConsumeBytes(data)
		case number == fieldLease && kind == protowire.VarintType:
			k.Lease.ID, n = protowire.ConsumeVarint(data)
			k.Leased = k.Lease.ID != 0
		default:
			n = protowire.ConsumeFieldValue(number, kind, data)
		}
		if n < 0 {
			return k, errCorrupt
		}
		data = data[n:]
	}
	return k, nil
}
