package store

import (
	"bytes"
	"encoding/binary"
	"fmt"

	"go.etcd.io/bbolt"

	"github.com/kvd-io/kvd/proto/slot"
)

// Keys of the state in `meta`. From format 4 on, the slots and configuration are part of the state record.
var (
	stateKey         = []byte("state")
	slotsKey         = []byte("slots")
	configurationKey = []byte("configuration")
)

// format3NumberCount is the number of integers that make up a format 3 state record.
const format3NumberCount = 9

// numberFields returns the integer fields of a state, in tag order.
func (s *appliedState) numberFields() []*uint64 {
	return []*uint64{
		&s.AppliedIndex, &s.AppliedTerm, &s.Revision, &s.MaxClosedRevision, &s.DedupeFloor, &s.CompactedRevision,
		&s.ConfigurationIndex, &s.liveKeyCount, &s.liveBytes, &s.LayoutRevision,
	}
}

// Since format 4, the state record is a list of fields, ordered by tag:
//
//	tag | length | value
//
// Tag and length are varints. Tags below slotsTag are the 8-byte integers of numberFields. Unset fields are omitted.
// Unknown tags, written by later versions, are preserved.
const (
	slotsTag         = 11
	configurationTag = 12
	unownedKeysTag   = 13 // present, with an empty value, if mayHaveUnownedKeys is set
)

// appendState appends the state record of format 4.
func (s *appliedState) appendState(dst []byte) []byte {
	appendField := func(tag uint64, value []byte) {
		dst = binary.AppendUvarint(dst, tag)
		dst = binary.AppendUvarint(dst, uint64(len(value)))
		dst = append(dst, value...)
	}

	for i, n := range s.numberFields() {
		appendField(uint64(i+1), binary.BigEndian.AppendUint64(nil, *n))
	}
	if s.Slots != nil {
		appendField(slotsTag, s.Slots[:])
	}
	if s.Configuration != nil {
		appendField(configurationTag, s.Configuration)
	}
	if s.mayHaveUnownedKeys {
		appendField(unownedKeysTag, nil)
	}
	return append(dst, s.unknownFields...)
}

// parseState is the inverse of appendState.
func parseState(data []byte) (*appliedState, error) {
	state := new(appliedState)
	numbers := state.numberFields()
	r := entryReader{rest: data}
	var lastTag uint64
	for len(r.rest) > 0 {
		field := r.rest
		tag := r.uvarint()
		value := r.bytes(r.uvarint())
		if r.failed || tag <= lastTag {
			return nil, fmt.Errorf("%w: no field after field %d", ErrCorrupt, lastTag)
		}
		lastTag = tag

		switch {
		case tag < slotsTag:
			if len(value) != 8 {
				return nil, fmt.Errorf("%w: field %d has %d bytes", ErrCorrupt, tag, len(value))
			}
			*numbers[tag-1] = binary.BigEndian.Uint64(value)
		case tag == slotsTag:
			slots, err := slot.ParseSet(value)
			if err != nil {
				return nil, fmt.Errorf("slots: %w: %w", ErrCorrupt, err)
			}
			state.Slots = slots
		case tag == configurationTag:
			state.Configuration = append([]byte{}, value...)
		case tag == unownedKeysTag:
			state.mayHaveUnownedKeys = true
		default:
			state.unknownFields = append(state.unknownFields, field[:len(field)-len(r.rest)]...)
		}
	}

	return state, nil
}

// writeState stores s in `meta`, in the format of the file.
func writeState(meta *bbolt.Bucket, s *appliedState) error {
	if formatOf(meta) > oldestFormat {
		return meta.Put(stateKey, appendChecksum(stateKey, s.appendState(nil)))
	}

	data := make([]byte, 0, format3NumberCount*8+4)
	for _, n := range s.numberFields()[:format3NumberCount] {
		data = binary.BigEndian.AppendUint64(data, *n)
	}
	if err := meta.Put(stateKey, appendChecksum(stateKey, data)); err != nil {
		return err
	}

	if s.Slots != nil {
		slots := append([]byte(nil), s.Slots[:]...)
		if err := meta.Put(slotsKey, appendChecksum(slotsKey, slots)); err != nil {
			return err
		}
	}
	if s.Configuration != nil {
		configuration := append([]byte(nil), s.Configuration...)
		return meta.Put(configurationKey, appendChecksum(configurationKey, configuration))
	}
	return nil
}

// readState reads a state that writeState has stored.
func readState(meta *bbolt.Bucket) (*appliedState, error) {
	isFormat3 := formatOf(meta) <= oldestFormat
	if err := checkMetaKeys(meta, isFormat3); err != nil {
		return nil, err
	}

	sealed := meta.Get(stateKey)
	if sealed == nil {
		if isFormat3 && isEmptyFile(meta) {
			return new(appliedState), nil
		}
		return nil, fmt.Errorf("state record: %w: it is missing", ErrCorrupt)
	}
	data, err := verifyChecksum(stateKey, sealed)
	if err != nil {
		return nil, err
	}

	parse := parseState
	if isFormat3 {
		parse = func(data []byte) (*appliedState, error) { return parseFormat3State(meta, data) }
	}
	s, err := parse(data)
	if err != nil {
		return nil, fmt.Errorf("state record: %w", err)
	}
	return s, nil
}

// parseFormat3State reads the state record of format 3, and the records for slots and configuration.
func parseFormat3State(meta *bbolt.Bucket, data []byte) (*appliedState, error) {
	if len(data) != format3NumberCount*8 {
		return nil, fmt.Errorf("%w: %d bytes", ErrCorrupt, len(data))
	}

	state := new(appliedState)
	for i, n := range state.numberFields()[:format3NumberCount] {
		*n = binary.BigEndian.Uint64(data[i*8:])
	}

	if sealed := meta.Get(slotsKey); sealed != nil {
		data, err := verifyChecksum(slotsKey, sealed)
		if err != nil {
			return nil, err
		}
		state.Slots, err = slot.ParseSet(data)
		if err != nil {
			return nil, fmt.Errorf("slots record: %w: %w", ErrCorrupt, err)
		}
	}

	if sealed := meta.Get(configurationKey); sealed != nil {
		data, err := verifyChecksum(configurationKey, sealed)
		if err != nil {
			return nil, err
		}
		state.Configuration = append([]byte{}, data...)
	}

	return state, nil
}

// isEmptyFile reports whether a file contains nothing but its format. Such files have no state record if an early version
// has created them.
func isEmptyFile(meta *bbolt.Bucket) bool {
	for _, name := range oldestFormatBuckets {
		first, _ := meta.Tx().Bucket(name).Cursor().First()
		hasKeys := first != nil
		wantKeys := bytes.Equal(name, metaBucket)
		if hasKeys != wantKeys {
			return false
		}
	}

	last, _ := meta.Cursor().Last()
	first, _ := meta.Cursor().First()
	return bytes.Equal(first, formatKey) && bytes.Equal(last, formatKey)
}

// checkMetaKeys returns an error if `meta` has an unknown key. Otherwise, a record with a corrupt key would count as
// missing. Add new records to the state record or to `system`, not to `meta`.
func checkMetaKeys(meta *bbolt.Bucket, isFormat3 bool) error {
	return meta.ForEach(func(name, _ []byte) error {
		switch string(name) {
		case string(formatKey), string(stateKey):
			return nil
		case string(slotsKey), string(configurationKey):
			if isFormat3 {
				return nil
			}
		}
		return fmt.Errorf("record %q of bucket %q: %w: unknown name", name, metaBucket, ErrCorrupt)
	})
}
