package store

import (
	"bytes"
	"context"
	"encoding/binary"
	"log/slog"
	"os"
	"path/filepath"
	"reflect"
	"testing"

	"go.etcd.io/bbolt"

	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/store/dedupe"
)

// If data can be decoded as a record, encoding the record returns the same data. Each input is also tried with a correct
// checksum, which a fuzzer would not find by itself.
func FuzzRecord(f *testing.F) {
	for _, r := range []record{
		{modRevision: 7, createRevision: 3, versionNumber: 2, lease: 9, value: []byte("value")},
		{modRevision: 1 << 52},
	} {
		f.Add([]byte("key"), r.encode(nil, []byte("key")))
		r.externalLength = 4096
		f.Add([]byte("key"), r.encode(nil, []byte("key")))
	}
	f.Add([]byte{}, []byte{recordFormat})

	f.Fuzz(func(t *testing.T, key, data []byte) {
		check := func(data []byte) {
			r, err := decodeRecord(key, data)
			if err != nil {
				return
			}
			if reencoded := r.encode(nil, key); !bytes.Equal(reencoded, data) || len(data) != r.encodedSize() {
				t.Fatalf("%x decodes as %+v, which encodes as %x", data, r, reencoded)
			}
		}

		check(data)
		if len(data) >= recordHeaderSize {
			sealed := bytes.Clone(data)
			binary.BigEndian.PutUint32(sealed[crcOffset:], recordSum(key, sealed[:crcOffset], sealed[recordHeaderSize:]))
			check(sealed)
		}
	})
}

// Keys of `hist` can be decoded, and are ordered by key and then from new to old.
func FuzzHistKey(f *testing.F) {
	f.Add([]byte("a\x00b"), uint64(5), []byte("a"), uint64(6), []byte("k\x00\x01\x00\x00\x00\x00\x00\x00\x00\x00"))
	f.Add([]byte{0, 0xff}, uint64(0), []byte{0, 1}, ^uint64(0), []byte{0, 1})

	f.Fuzz(func(t *testing.T, a []byte, arev uint64, b []byte, brev uint64, other []byte) {
		ak, bk := appendHistKey(nil, a, arev), appendHistKey(nil, b, brev)
		want := bytes.Compare(a, b)
		if want == 0 && arev != brev {
			want = 1
			if arev > brev {
				want = -1
			}
		}
		if got := bytes.Compare(ak, bk); got != want {
			t.Fatalf("keys of %x at %d and %x at %d compare as %d, want %d", a, arev, b, brev, got, want)
		}

		for _, k := range [][]byte{ak, bk, other} {
			escaped, rev, err := splitHistKey(k)
			if err != nil {
				continue
			}
			key, err := appendUnescaped(nil, escaped)
			if err != nil {
				continue
			}
			if reencoded := appendHistKey(nil, key, rev); !bytes.Equal(reencoded, k) {
				t.Fatalf("%x decodes as %x at %d, which encodes as %x", k, key, rev, reencoded)
			}
		}
	})
}

// Any content of the buckets `meta` and `dedupe` is read or rejected. A state that was read survives a round trip.
func FuzzState(f *testing.F) {
	db, err := bbolt.Open(filepath.Join(f.TempDir(), "f.db"), 0o600, nil)
	if err != nil {
		f.Fatal(err)
	}
	defer db.Close()
	if err := db.Update(initFile); err != nil {
		f.Fatal(err)
	}

	table := dedupe.New()
	table.Put(5, dedupe.Record{Seq: 1, FirstRev: 7, Revision: 8, Code: 1})
	f.Add(make([]byte, format3NumberCount*8), slot.FullSet()[:], []byte("configuration"),
		[]byte("\x00\x00\x00\x00\x00\x00\x00\x05"), table.TakeChangedBlobs()[0].Data)
	f.Add([]byte{}, []byte{}, []byte{}, []byte("x"), []byte{})
	f.Add((&appliedState{State: State{Slots: slot.FullSet()}, unknownFields: []byte{99, 1, 2}}).appendState(nil), []byte{}, []byte{}, []byte{}, []byte{})

	f.Fuzz(func(t *testing.T, state, slots, configuration, client, blob []byte) {
		for i := range 4 {
			sealed, raised := i&1 != 0, i&2 != 0
			value := func(key, data []byte) []byte {
				if sealed {
					return appendChecksum(key, bytes.Clone(data))
				}
				return data
			}

			tx, err := db.Begin(true)
			if err != nil {
				t.Fatal(err)
			}
			meta := tx.Bucket(metaBucket)
			if raised && raiseFormat(tx, NewestFormat) != nil {
				t.Fatal("raise the format")
			}

			put := func(b *bbolt.Bucket, key, data []byte) {
				if len(key) > 0 && len(key) <= bbolt.MaxKeySize && b.Put(key, value(key, data)) != nil {
					t.Fatal("put")
				}
			}
			put(meta, stateKey, state)
			if !raised {
				put(meta, slotsKey, slots)
				put(meta, configurationKey, configuration)
			}
			put(tx.Bucket(dedupeBucket), client, blob)

			checkState(t, meta)
			_ = forEachDedupeBlob(tx, dedupe.New().Load) // an error or not, but no panic
			if err := tx.Rollback(); err != nil {
				t.Fatal(err)
			}
		}
	})
}

func checkState(t *testing.T, meta *bbolt.Bucket) {
	t.Helper()
	s, err := readState(meta)
	if err != nil {
		return
	}
	if err := writeState(meta, s); err != nil {
		t.Fatal(err)
	}
	if reread, err := readState(meta); err != nil || !reflect.DeepEqual(reread, s) {
		t.Fatalf("a state is read as %+v, and after it was written as %+v, %v", s, reread, err)
	}
}

// openCorrupt opens a data file that may be corrupt. That must end with an error or a store.
func openCorrupt(t *testing.T, data []byte) {
	t.Helper()
	cfg := Config{Path: filepath.Join(t.TempDir(), "damaged.db"), Logger: slog.New(slog.DiscardHandler)}
	if err := os.WriteFile(cfg.Path, data, 0o600); err != nil {
		t.Fatal(err)
	}
	if s, err := Open(cfg); err == nil {
		_ = s.Close() // may also report corruption
	}
}

// maxInstallReads limits the reads from a corrupt file, whose pages may form cycles.
const maxInstallReads = 100

// A corrupt data file is opened or rejected, and as a snapshot it is installed or rejected. After that, reads succeed or
// the store fails, but nothing panics. The input has changes to a valid file, of 5 bytes each: the position and the new
// value.
func FuzzInstall(f *testing.F) {
	quiet := slog.New(slog.DiscardHandler)
	source := Config{Path: filepath.Join(f.TempDir(), "source.db"), Logger: quiet}
	s := mustOpen(f, source)
	w := newRandomWriter(1, 20)
	for range 40 {
		w.applyEntry(f, s)
	}
	mustCheckpoint(f, s)

	_, stream, err := s.OpenSnapshot()
	if err != nil {
		f.Fatal(err)
	}
	var intact bytes.Buffer
	if _, err := intact.ReadFrom(stream); err != nil {
		f.Fatal(err)
	}
	stream.Close()
	if err := s.Close(); err != nil {
		f.Fatal(err)
	}

	f.Add([]byte{}, uint32(0))
	f.Add([]byte{0, 0, 0, 20, 0xff}, uint32(0))
	f.Add([]byte{0, 0, 0x10, 24, 1, 0, 0, 0x20, 8, 0xff}, uint32(0))
	f.Add([]byte{}, uint32(5000))

	f.Fuzz(func(t *testing.T, changes []byte, cut uint32) {
		corrupt := bytes.Clone(intact.Bytes())
		for ; len(changes) >= 5; changes = changes[5:] {
			corrupt[int(binary.BigEndian.Uint32(changes))%len(corrupt)] = changes[4]
		}
		corrupt = corrupt[:len(corrupt)-int(cut)%len(corrupt)]
		openCorrupt(t, corrupt)

		s := mustOpen(t, Config{Path: filepath.Join(t.TempDir(), "data.db"), Logger: quiet})
		defer s.Close()
		i, err := s.NewInstall()
		if err != nil {
			t.Fatal(err)
		}
		if _, err := i.Write(corrupt); err != nil {
			t.Fatal(err)
		}
		if err := i.Finish(context.Background()); err != nil {
			i.Abort()
			if s.Err() != nil {
				t.Fatalf("a stream that was rejected made the store fail: %v", s.Err())
			}
			return
		}
		if i.Meta().Index == 0 || s.Install(i, nil) != nil {
			return
		}

		o := RangeOptions{}
		for range maxInstallReads {
			page, err := s.Range(context.Background(), o)
			if err != nil || !page.More {
				break
			}
			o.Start = page.Next
		}
		_, _ = s.Check(context.Background())
	})
}
