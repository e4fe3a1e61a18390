package store

import (
	"bytes"
	"reflect"
	"testing"
)

// fuzzBlock tries to decode data as it is, and as a block with a valid format and checksum, which a fuzzer would not find
// by itself.
func fuzzBlock(k, data []byte, try func(v []byte)) {
	try(data)
	try(appendChecksum(k, append([]byte{blockFormat}, data...)))
}

// If data can be decoded as a block of history, encoding and decoding it again returns the same versions.
func FuzzHistBlock(f *testing.F) {
	k := appendHistKey(nil, []byte("key"), 5)
	block := encodeHistBlock(nil, k, []record{
		{modRevision: 7},
		{modRevision: 6, createRevision: 5, versionNumber: 2, lease: 3, value: []byte("v")},
		{modRevision: 5, createRevision: 5, versionNumber: 1},
	})
	f.Add(k, block)
	f.Add(k, block[1:len(block)-4])
	f.Add(k, encodeHistBlock(nil, k, []record{
		{modRevision: 6, createRevision: 6, versionNumber: 1},
		{modRevision: 5, createRevision: 5, versionNumber: 1, value: []byte("v"), externalLength: 4096},
	}))

	read := func(k, v []byte) (versions []record) {
		b, err := openHistBlock(0, k, v)
		for ok := err == nil; ok; {
			var r record
			r, ok, err = b.next()
			if ok {
				versions = append(versions, r)
			}
		}
		if err != nil {
			return nil
		}
		return versions
	}

	f.Fuzz(func(t *testing.T, k, data []byte) {
		fuzzBlock(k, data, func(v []byte) {
			versions := read(k, v)
			if versions == nil {
				return
			}
			reencoded := encodeHistBlock(nil, k, versions)
			if got := read(k, reencoded); !reflect.DeepEqual(got, versions) || len(reencoded) > len(v) {
				t.Fatalf("%x decodes as %+v; encoded as %x, that decodes as %+v", v, versions, reencoded, got)
			}
		})
	})
}

// If data can be decoded as a block of changes, encoding and decoding it again returns the same changes.
func FuzzChangeBlock(f *testing.F) {
	first := change{rev: 7, key: []byte("key"), kind: changeDelete, prevRevision: 3}
	encode := func(changes []change) []byte {
		block := changes[0].appendFirstEntry([]byte{blockFormat})
		for i, c := range changes[1:] {
			block = c.appendEntry(block, changes[i].rev)
		}
		return block
	}
	block := encode([]change{first, {rev: 7, key: []byte("kez")}, {rev: 1 << 40, key: []byte("a"), prevRevision: 7}})
	f.Add(first.appendBlockKey(nil), appendChecksum(first.appendBlockKey(nil), bytes.Clone(block)))
	f.Add(first.appendBlockKey(nil), block[1:])

	read := func(k, v []byte) (changes []change) {
		b, err := openChangeBlock(k, v)
		for ok := err == nil; ok; {
			var c change
			c, ok, err = b.next()
			if ok {
				changes = append(changes, c)
			}
		}
		if err != nil {
			return nil
		}
		return changes
	}

	f.Fuzz(func(t *testing.T, k, data []byte) {
		fuzzBlock(k, data, func(v []byte) {
			changes := read(k, v)
			if changes == nil {
				return
			}
			reencoded := appendChecksum(k, encode(changes))
			if got := read(k, reencoded); !reflect.DeepEqual(got, changes) || len(reencoded) > len(v) {
				t.Fatalf("%x decodes as %+v; encoded as %x, that decodes as %+v", v, changes, reencoded, got)
			}
		})
	})
}
