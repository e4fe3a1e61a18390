package store

import (
	"encoding/binary"
	"fmt"
	"slices"

	"go.etcd.io/bbolt"
)

// The buckets of the data file. Format 4 added `system`, format 5 added `val` and `old` (values.go), and format 6 added
// `due` and `ttl` (expiryindex.go).
var (
	metaBucket   = []byte("meta")
	curBucket    = []byte("cur")
	histBucket   = []byte("hist")
	chgBucket    = []byte("chg")
	dedupeBucket = []byte("dedupe")

	oldestFormatBuckets = [][]byte{
		metaBucket, curBucket, histBucket, chgBucket, dedupeBucket,
		Intents.bucket(), Decisions.bucket(), Leases.bucket(), AttachedKeys.bucket(), Locks.bucket(),
	}
	// bucketsReadAtOpen are the buckets that are read when a store opens its file.
	bucketsReadAtOpen = [][]byte{
		metaBucket, dedupeBucket,
		Intents.bucket(), Decisions.bucket(), Leases.bucket(), AttachedKeys.bucket(), Locks.bucket(), System.bucket(),
	}
)

// The formatKey record in `meta` holds formatMagic and the format number. The number increases whenever an older binary
// could misread the file. Formats below oldestFormat predate the first release and are not supported.
//
// A new file gets the oldest format, because a node with an older release may have to open it, or receive it as a snapshot.
// Store.UpgradeFormat changes that.
const (
	formatMagic        = "kvd-store"
	oldestFormat       = 3
	systemBucketFormat = 4 // adds `system`, and fields in the state record
	largeValuesFormat  = 5 // stores large values out of line
	expiryFormat       = 6 // stores TTLs with their versions
)

// NewestFormat is the newest format of data files that this binary reads and writes.
const NewestFormat = 6

var formatKey = []byte("format")

// initFile creates the buckets of a new file, with an empty state.
func initFile(tx *bbolt.Tx) error {
	for _, name := range oldestFormatBuckets {
		if _, err := tx.CreateBucketIfNotExists(name); err != nil {
			return err
		}
	}
	meta := tx.Bucket(metaBucket)
	if err := putFormat(meta, oldestFormat); err != nil {
		return err
	}
	return writeState(meta, new(appliedState))
}

// addedBuckets returns the buckets that a format has in addition to oldestFormatBuckets.
func addedBuckets(format uint32) (names [][]byte) {
	if format >= systemBucketFormat {
		names = append(names, System.bucket())
	}
	if format >= largeValuesFormat {
		names = append(names, valBucket, oldBucket)
	}
	if format >= expiryFormat {
		names = append(names, dueBucket, ttlBucket)
	}
	return names
}

// raiseFormat converts a file to a newer format. Existing large values stay inline until their next put.
func raiseFormat(tx *bbolt.Tx, to uint32) error {
	meta := tx.Bucket(metaBucket)
	state, err := readState(meta)
	if err != nil {
		return err
	}

	for _, name := range addedBuckets(to) {
		if _, err := tx.CreateBucketIfNotExists(name); err != nil {
			return err
		}
	}
	// Newer formats keep these in the state record.
	for _, name := range [][]byte{slotsKey, configurationKey} {
		if err := meta.Delete(name); err != nil {
			return err
		}
	}

	if err := putFormat(meta, to); err != nil {
		return err
	}
	return writeState(meta, state)
}

func putFormat(meta *bbolt.Bucket, number uint32) error {
	value := binary.BigEndian.AppendUint32([]byte(formatMagic), number)
	return meta.Put(formatKey, appendChecksum(formatKey, value))
}

// formatOf returns the format of a file, or 0 if the file was not written by kvd.
func formatOf(meta *bbolt.Bucket) uint32 {
	// Do not verify the checksum here, because a later format may compute it differently.
	format := meta.Get(formatKey)
	if len(format) < len(formatMagic)+4 || string(format[:len(formatMagic)]) != formatMagic {
		return 0
	}
	return binary.BigEndian.Uint32(format[len(formatMagic):])
}

// checkFormat returns the format of a file. It returns an error if the file was not written by kvd, or if this version
// cannot read the format.
func checkFormat(tx *bbolt.Tx) (number uint32, err error) {
	meta := tx.Bucket(metaBucket)
	if meta == nil {
		return 0, ErrNotDataFile
	}

	number = formatOf(meta)
	switch {
	case number == 0:
		return 0, ErrNotDataFile
	case number > NewestFormat:
		return 0, fmt.Errorf("%w: %d, this version reads up to %d", ErrNewerFormat, number, NewestFormat)
	case number < oldestFormat:
		return 0, fmt.Errorf("%w: %d, this version requires at least %d", ErrOlderFormat, number, oldestFormat)
	}
	if _, err := verifyChecksum(formatKey, meta.Get(formatKey)); err != nil {
		return 0, err
	}

	for _, name := range slices.Concat(oldestFormatBuckets, addedBuckets(number)) {
		if tx.Bucket(name) == nil {
			return 0, fmt.Errorf("%w: bucket %q is missing", ErrCorrupt, name)
		}
	}
	return number, nil
}
