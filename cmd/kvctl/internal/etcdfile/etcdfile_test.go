package etcdfile_test

import (
	"bytes"
	"compress/gzip"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"hash/fnv"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"go.etcd.io/bbolt"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/etcdfile"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// encodeRecord returns a bbolt record of etcd: a revision, and the message KeyValue.
func encodeRecord(revision uint64, deleted bool, key, value string, lease uint64) (name, data []byte) {
	name = append(binary.BigEndian.AppendUint64(nil, revision), '_')
	name = binary.BigEndian.AppendUint64(name, 0)
	data = protowire.AppendString(protowire.AppendTag(nil, 1, protowire.BytesType), key)
	if deleted {
		return append(name, 't'), data
	}
	data = protowire.AppendVarint(protowire.AppendTag(data, 3, protowire.VarintType), revision)
	data = protowire.AppendString(protowire.AppendTag(data, 5, protowire.BytesType), value)
	if lease != 0 {
		data = protowire.AppendVarint(protowire.AppendTag(data, 6, protowire.VarintType), lease)
	}
	return name, data
}

type keyChange struct {
	deleted    bool
	key, value string
	lease      uint64
}

// makeSnapshot returns a snapshot with the given changes, as `etcdctl snapshot save` writes it.
func makeSnapshot(t testing.TB, changes []keyChange) []byte {
	t.Helper()
	db, err := bbolt.Open(filepath.Join(t.TempDir(), "db"), 0o600, &bbolt.Options{NoSync: true})
	if err != nil {
		t.Fatal(err)
	}

	err = db.Update(func(tx *bbolt.Tx) error {
		for _, name := range []string{"auth", "key", "meta"} {
			if _, err := tx.CreateBucket([]byte(name)); err != nil {
				return err
			}
		}
		for i, c := range changes {
			if err := tx.Bucket([]byte("key")).Put(encodeRecord(uint64(i+2), c.deleted, c.key, c.value, c.lease)); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}

	var file bytes.Buffer
	err = db.View(func(tx *bbolt.Tx) error {
		_, err := tx.WriteTo(&file)
		return err
	})
	if err != nil || db.Close() != nil {
		t.Fatal(err)
	}
	sum := sha256.Sum256(file.Bytes())
	return append(file.Bytes(), sum[:]...)
}

// exampleChanges has keys that were changed and deleted.
var exampleChanges = []keyChange{
	{false, "a", "old", 0}, {false, "gone", "x", 0}, {false, "a", "new", 0}, {true, "gone", "", 0},
	{false, "leased", "y", 7}, {false, "gone2", "x", 0}, {true, "gone2", "", 0}, {false, "gone2", "back", 0},
}

// readKeys returns the keys of a file with this content.
func readKeys(data []byte) (string, error) {
	var keys []string
	err := etcdfile.Read(bytes.NewReader(data), int64(len(data)), func(k etcdfile.Key) bool {
		keys = append(keys, fmt.Sprintf("%s=%s,%v", k.Name, k.Value, k.Leased))
		return true
	})
	return strings.Join(keys, " "), err
}

// TestSnapshot: only the newest version of each existing key is read.
func TestSnapshot(t *testing.T) {
	data := makeSnapshot(t, exampleChanges)
	got, err := readKeys(data)
	if want := "gone2=back,false leased=y,true a=new,false"; err != nil || got != want {
		t.Errorf("%s, %v, want %s", got, err, want)
	}
	if !etcdfile.IsSnapshot(data[:etcdfile.HeadBytes]) {
		t.Error("it is not known as a snapshot")
	}
	data[len(data)/2] ^= 1
	if _, err := readKeys(data); err == nil || !strings.Contains(err.Error(), "corrupt") {
		t.Errorf("a changed byte: %v", err)
	}
}

// TestRecordedSnapshot reads a file written by `etcdctl snapshot save`. `make etcd-suite` compares it with a running etcd.
func TestRecordedSnapshot(t *testing.T) {
	packed, err := os.Open("testdata/etcd-3.7.db.gz")
	if err != nil {
		t.Fatal(err)
	}
	defer packed.Close()
	unpacked, err := gzip.NewReader(packed)
	if err != nil {
		t.Fatal(err)
	}
	data, err := io.ReadAll(unpacked)
	if err != nil {
		t.Fatal(err)
	}
	got, err := readKeys(data)
	if want := "back=\x00\xff,false leased=y,true a=new,false /registry/pods/x=pod,false"; err != nil || got != want {
		t.Errorf("%q, %v, want %q", got, err, want)
	}

	err = etcdfile.Read(bytes.NewReader(data), int64(len(data)), func(k etcdfile.Key) bool {
		if k.Leased && (k.Lease.TTL == 0 || k.Lease.Left != k.Lease.TTL) {
			t.Errorf("%s has the lease %+v, want all of its TTL left", k.Name, k.Lease)
		}
		return true
	})
	if err != nil {
		t.Error(err)
	}
}

// TestAnySnapshot: snapshots with any number and length of keys can be read. Truncated and corrupt files are errors, with
// or without a hash.
func TestAnySnapshot(t *testing.T) {
	rng := seeded.Rand(t)
	var changes []keyChange
	state := map[string]string{}
	for range 500 {
		c := keyChange{key: fmt.Sprint("key", rng.IntN(300)), deleted: rng.IntN(4) == 0}
		delete(state, c.key)
		if !c.deleted {
			c.value = strings.Repeat("v", []int{0, rng.IntN(99), rng.IntN(99), 9999}[rng.IntN(40)/13])
			state[c.key] = c.value
		}
		changes = append(changes, c)
	}
	snapshot := makeSnapshot(t, changes)
	bare := snapshot[:len(snapshot)-sha256.Size]

	var want []string
	for key, value := range state {
		want = append(want, key+"="+value+",false")
	}
	slices.Sort(want)
	for name, data := range map[string][]byte{"whole": snapshot, "without hash": bare} {
		got, err := readKeys(data)
		keys := strings.Fields(got)
		slices.Sort(keys)
		if err != nil || !slices.Equal(keys, want) {
			t.Errorf("%s: %d keys, %v, want %d", name, len(keys), err, len(want))
		}
	}

	for range 300 {
		cut := rng.IntN(len(bare))
		if got, err := readKeys(snapshot[:cut]); err == nil || got != "" {
			t.Errorf("cut at byte %d of %d: %.40q, %v", cut, len(snapshot), got, err)
		}
		corrupt := bytes.Clone(bare)
		for range 1 + rng.IntN(9) {
			corrupt[rng.IntN(len(corrupt))] = byte(rng.Uint32())
		}
		_, _ = readKeys(corrupt) // must not panic or hang
	}
}

// TestImpossibleSizes: valid meta data with impossible page sizes are an error.
func TestImpossibleSizes(t *testing.T) {
	snapshot := makeSnapshot(t, exampleChanges)
	data := snapshot[:len(snapshot)-sha256.Size]
	for _, page := range []int{0, os.Getpagesize()} {
		meta := data[page+16:][:64]
		binary.LittleEndian.PutUint32(meta[8:], 0)
		sum := fnv.New64a()
		sum.Write(meta[:56])
		binary.LittleEndian.PutUint64(meta[56:], sum.Sum64())
	}
	if got, err := readKeys(data); err == nil || !strings.Contains(err.Error(), "corrupt") {
		t.Errorf("%q, %v", got, err)
	}
}

// TestCorruptPages: a cycle of pages and a key outside its page are errors. Either makes bbolt crash.
func TestCorruptPages(t *testing.T) {
	var changes []keyChange
	for i := range 500 {
		changes = append(changes, keyChange{key: fmt.Sprint("key", i), value: "value"})
	}
	snapshot := makeSnapshot(t, changes)
	const branchFlag, firstElement = 1, 16
	size := os.Getpagesize()
	branch := 2
	for binary.LittleEndian.Uint16(snapshot[branch*size+8:]) != branchFlag {
		branch++
	}
	child := branch*size + firstElement + 8
	leaf := int(binary.LittleEndian.Uint64(snapshot[child:]))

	for name, corrupt := range map[string]func(data []byte){
		"cycle":      func(data []byte) { binary.LittleEndian.PutUint64(data[child:], uint64(branch)) },
		"key offset": func(data []byte) { data[leaf*size+firstElement+7] ^= 0x40 },
	} {
		data := bytes.Clone(snapshot[:len(snapshot)-sha256.Size])
		corrupt(data)
		if _, err := readKeys(data); err == nil || !strings.Contains(err.Error(), "corrupt") {
			t.Errorf("%s: got %v, want a corrupt snapshot", name, err)
		}
	}
}

// FuzzRead: Read returns for any file.
func FuzzRead(f *testing.F) {
	snapshot := makeSnapshot(f, exampleChanges)
	f.Add(snapshot)
	f.Add(snapshot[:len(snapshot)-sha256.Size])
	f.Add(snapshot[:len(snapshot)/2])
	f.Fuzz(func(t *testing.T, data []byte) { _, _ = readKeys(data) })
}
