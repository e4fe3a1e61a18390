package store

import (
	"context"
	"encoding/binary"
	"errors"
	"math/rand/v2"
	"reflect"
	"strings"
	"testing"

	"go.etcd.io/bbolt"

	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

func mustUpgrade(t testing.TB, s *Store) {
	t.Helper()
	if err := s.UpgradeFormat(t.Context(), NewestFormat); err != nil {
		t.Fatal(err)
	}
}

// mustInstall installs the last checkpoint of source in s.
func mustInstall(t *testing.T, s, source *Store) {
	t.Helper()
	i := receiveSnapshot(t, s, source)
	if err := i.Finish(t.Context()); err != nil {
		t.Fatal(err)
	}
	if err := s.Install(i, nil); err != nil {
		t.Fatal(err)
	}
}

// wantFormat checks the format of the data file.
func wantFormat(t *testing.T, s *Store, want uint32) {
	t.Helper()
	r, err := s.view.Load().file.acquireReader()
	if err != nil {
		t.Fatal(err)
	}
	defer s.view.Load().file.releaseReader(r)
	if got := formatOf(r.tx.Bucket(metaBucket)); got != want {
		t.Errorf("the data file has format %d, want %d", got, want)
	}
}

// filledStore returns a store with random content, which w has written.
func filledStore(t *testing.T, w *randomWriter) *Store {
	t.Helper()
	s := mustOpen(t, testConfig(t.TempDir()))
	t.Cleanup(func() { s.Close() })
	for range 300 {
		w.applyEntry(t, s)
	}
	mustCheckpoint(t, s)
	return s
}

// TestUpgradeFormat: a file has the old format, which older releases can read, until UpgradeFormat is called. Then it
// gets the new format with all its content. It keeps that when it is rewritten, and when a snapshot in the old format
// is installed.
func TestUpgradeFormat(t *testing.T) {
	seed := seeded.Seed(t)
	w := newRandomWriter(seed, 100)
	s := filledStore(t, w)
	same := func(format uint32) {
		t.Helper()
		wantFormat(t, s, format)
		w.checkState(t, s)
		w.checkReads(t, s, rand.New(rand.NewPCG(seed, 2)), 30)
		mustBeIntact(t, s)
	}
	same(oldestFormat)
	mustUpgrade(t, s) // an idle store: nothing was written since the checkpoint
	same(NewestFormat)
	if _, err := s.rewriteFile(); err != nil {
		t.Fatal(err)
	}
	same(NewestFormat)

	w = newRandomWriter(seed, 100)
	other := filledStore(t, w)
	for range 100 {
		w.applyEntry(t, other)
	}
	mustCheckpoint(t, other)
	wantFormat(t, other, oldestFormat)
	mustInstall(t, s, other)
	mustUpgrade(t, s) // waits until the installed file is converted
	same(NewestFormat)
}

// TestInstallNewerFormat: a replica that does not know the cluster's new feature level yet can install a file in the new
// format.
func TestInstallNewerFormat(t *testing.T) {
	w := newRandomWriter(seeded.Seed(t), 100)
	source := filledStore(t, w)
	mustUpgrade(t, source)
	s := mustOpen(t, testConfig(t.TempDir()))
	defer s.Close()
	mustInstall(t, s, source)
	wantFormat(t, s, NewestFormat)
	for range 100 {
		w.applyEntry(t, s)
	}
	mustCheckpoint(t, s)
	wantFormat(t, s, NewestFormat)
	w.checkState(t, s)
	mustBeIntact(t, s)
}

// TestUnknownContentIsKept: fields and records that a later version has added are kept when this version writes checkpoints,
// rewrites the file, and sends it to another replica.
func TestUnknownContentIsKept(t *testing.T) {
	cfg := testConfig(t.TempDir())
	s := mustOpen(t, cfg)
	mustUpgrade(t, s)
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}

	later := []byte{200, 1, 3, 'n', 'e', 'w'} // tag 200, 3 bytes
	key, value := []byte("\xf0kind of tomorrow"), []byte("value")
	mustUpdate(t, cfg.Path, func(tx *bbolt.Tx) error {
		state, err := readState(tx.Bucket(metaBucket))
		if err != nil {
			return err
		}
		state.unknownFields = later
		if err := writeState(tx.Bucket(metaBucket), state); err != nil {
			return err
		}
		return tx.Bucket(System.bucket()).Put(key, appendChecksum(key, append([]byte{}, value...)))
	})

	s = mustOpen(t, cfg)
	defer s.Close()
	checkKept := func(phase string, s *Store) {
		t.Helper()
		found := 0
		err := s.Records(System).Each(func(k string, v []byte) error {
			if k == string(key) && string(v) == string(value) {
				found++
			}
			return nil
		})
		if err != nil || found != 1 {
			t.Errorf("%s: %d records of the later version, %v", phase, found, err)
		}

		r, err := s.view.Load().file.acquireReader()
		if err != nil {
			t.Fatal(err)
		}
		defer s.view.Load().file.releaseReader(r)
		if state, err := readState(r.tx.Bucket(metaBucket)); err != nil || string(state.unknownFields) != string(later) {
			t.Errorf("%s: the later version's fields are %x, %v", phase, state.unknownFields, err)
		}
		mustBeIntact(t, s)
	}

	checkKept("opened", s)
	w := newRandomWriter(1, 100)
	for range 50 {
		w.applyEntry(t, s)
	}
	mustCheckpoint(t, s)
	checkKept("after a checkpoint", s)

	if _, err := s.rewriteFile(); err != nil {
		t.Fatal(err)
	}
	checkKept("rewritten", s)

	other := mustOpen(t, testConfig(t.TempDir()))
	defer other.Close()
	mustInstall(t, other, s)
	checkKept("sent to another replica", other)
}

// TestSystemRecordsBeforeUpgrade: another node may know the cluster's new feature level first, and write a record that
// needs the new format. The next checkpoint must include it.
func TestSystemRecordsBeforeUpgrade(t *testing.T) {
	cfg := testConfig(t.TempDir())
	s := mustOpen(t, cfg)
	b := s.Begin(1, 1)
	s.Records(System).Put("\x01a", []byte("b"))
	b.Commit(1)
	mustCheckpoint(t, s)
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	s = mustOpen(t, cfg)
	defer s.Close()
	wantFormat(t, s, systemBucketFormat)
	if got := string(s.Records(System).valuesByKey["\x01a"]); got != "b" {
		t.Errorf("after a restart the record is %q", got)
	}
}

// TestUpgradeOnFullDisk: on a full disk, the conversion waits, and does no harm.
func TestUpgradeOnFullDisk(t *testing.T) {
	cfg := testConfig(t.TempDir())
	cfg.FreeSpace = func() (int64, bool) { return 0, true }
	s := mustOpen(t, cfg)
	defer s.Close()
	b := s.Begin(1, 1)
	if _, _, err := b.Put(1, []byte("k"), make([]byte, 1<<20), 0); err != nil {
		t.Fatal(err)
	}
	b.Commit(1)
	if err := s.UpgradeFormat(t.Context(), NewestFormat); !errors.Is(err, ErrNoSpace) || s.Err() != nil {
		t.Errorf("Upgrade on a full disk: %v; the store: %v", err, s.Err())
	}
}

// TestStateRecord: random states, with fields of later versions, are equal after they were written and read.
func TestStateRecord(t *testing.T) {
	rng := rand.New(rand.NewPCG(seeded.Seed(t), 1))
	for range 1000 {
		s := new(appliedState)
		for _, n := range s.numberFields() {
			*n = rng.Uint64() >> rng.IntN(65)
		}
		if rng.IntN(2) == 0 {
			s.Slots = slot.SetOf(uint16(rng.IntN(slot.Count)))
		}
		if rng.IntN(2) == 0 {
			s.Configuration = []byte(strings.Repeat("c", rng.IntN(300)))
		}
		s.mayHaveUnownedKeys = rng.IntN(2) == 0
		for tag := uint64(unownedKeysTag + 1); rng.IntN(3) > 0; tag += 1 + rng.Uint64N(200) {
			value := make([]byte, rng.IntN(200))
			s.unknownFields = binary.AppendUvarint(binary.AppendUvarint(s.unknownFields, tag), uint64(len(value)))
			s.unknownFields = append(s.unknownFields, value...)
		}

		record := s.appendState(nil)
		if got, err := parseState(record); err != nil || !reflect.DeepEqual(got, s) {
			t.Fatalf("%+v is read as %+v, %v", s, got, err)
		}
		if _, err := parseState(record[:len(record)-1]); err == nil {
			t.Fatalf("%x without its last byte is read", record)
		}
	}
}

// TestUpgradeOfClosedStore: Upgrade returns when the store is closed.
func TestUpgradeOfClosedStore(t *testing.T) {
	s := mustOpen(t, testConfig(t.TempDir()))
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	if err := s.UpgradeFormat(context.Background(), NewestFormat); err == nil {
		t.Error("a closed store has been upgraded")
	}
}
