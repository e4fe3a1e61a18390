package archive

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive/line"
	"github.com/kvd-io/kvd/proto/revision"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/test/harness/inmemory"
)

func TestMain(m *testing.M) { os.Exit(inmemory.Run(m)) }

// fakeCluster is a Source with keys in memory.
type fakeCluster struct {
	keys              []*line.KeyVersion
	events            []*client.Event // returned by Changes
	currentRevision   uint64          // current revision
	compactedRevision uint64          // earlier revisions cannot be read
	hashes            []Shard         // returned by Hashes instead of the correct ones, if set
	failAfter         int             // how many keys Keys returns before it fails; 0: all
	failure           error           // the error of Keys then; nil: errConnection
}

func newFakeCluster(n int) *fakeCluster {
	f := &fakeCluster{currentRevision: revision.FromTime(time.Now())}
	for i := range n {
		f.keys = append(f.keys, &line.KeyVersion{Key: fmt.Sprintf("k%06d", i), Value: fmt.Appendf(nil, "%d\xff", i*i), CreateRevision: 7, ModRevision: 8, Version: 2})
	}
	return f
}

func (f *fakeCluster) Begin(context.Context) (uint64, error) { return f.currentRevision, nil }
func (f *fakeCluster) Close() error                          { return nil }
func (f *fakeCluster) Abandon()                              {}
func (f *fakeCluster) HistoryIDAndOwners(context.Context) (string, []uint32, error) {
	owners := make([]uint32, slot.Count)
	for i := range owners {
		owners[i] = uint32(i%3) + 1
	}
	return "c1", owners, nil
}

var errConnection = errors.New("the connection is lost")

func (f *fakeCluster) Keys(_ context.Context, start string, rev uint64) iter.Seq2[*line.KeyVersion, error] {
	return func(yield func(*line.KeyVersion, error) bool) {
		if rev < f.compactedRevision {
			yield(nil, client.ErrCompacted)
			return
		}

		yielded := 0
		for _, l := range f.keys {
			if l.Key < start {
				continue
			}
			yielded++
			if f.failAfter > 0 && yielded > f.failAfter {
				yield(nil, cmp.Or(f.failure, errConnection))
				return
			}
			if !yield(l, nil) {
				return
			}
		}
	}
}

func (f *fakeCluster) KeepHistoryFrom(_ context.Context, revision uint64) error {
	if revision < f.compactedRevision {
		return client.ErrCompacted
	}
	return nil
}

func (f *fakeCluster) Changes(_ context.Context, after, upTo uint64) iter.Seq2[client.Update, error] {
	return func(yield func(client.Update, error) bool) {
		u := client.Update{Revision: upTo}
		for _, e := range f.events {
			if e.KV.ModRevision > after {
				u.Events = append(u.Events, e)
			}
		}
		yield(u, nil)
	}
}

func (f *fakeCluster) UsersAndRoles(context.Context) ([]byte, error) { return []byte("{}"), nil }

func (f *fakeCluster) Hashes(context.Context, uint64, []uint32) ([]Shard, error) {
	if f.hashes != nil {
		return f.hashes, nil
	}
	_, owners, _ := f.HistoryIDAndOwners(context.Background())
	h := newShardHasher(owners)
	for _, l := range f.keys {
		h.add(l)
	}
	return h.shardHashes(), nil
}

// newTestArchive returns an archive with small objects, and its directory.
func newTestArchive(t *testing.T) (*Archive, string) {
	t.Helper()
	dir := t.TempDir()
	a := New(FolderStore(dir))
	a.maxTextBytes = 10 << 10
	return a, dir
}

func readBaseKeys(t *testing.T, a *Archive, m *Manifest, start, end string) (keys []string) {
	t.Helper()
	for l, err := range a.Keys(t.Context(), m, start, end) {
		if err != nil {
			t.Fatal(err)
		}
		keys = append(keys, l.Key)
	}
	return keys
}

// TestCreateResumes: a base that is interrupted again and again is as of the revision at which it was begun.
func TestCreateResumes(t *testing.T) {
	a, _ := newTestArchive(t)
	f := newFakeCluster(5000)
	began := f.currentRevision
	f.failAfter = 700

	for tries := 1; ; tries++ {
		m, err := a.Create(t.Context(), f, CreateOptions{Program: "test"})
		f.currentRevision += 1 << 20
		if errors.Is(err, errConnection) && tries < 20 {
			continue
		}
		if err != nil {
			t.Fatal(err)
		}
		if m.Revision != began || m.KeyCount != 5000 || len(m.Files) < 10 || tries < 5 {
			t.Errorf("after %d tries: %d keys in %d files, as of %d instead of %d", tries, m.KeyCount, len(m.Files), m.Revision, began)
		}
		break
	}

	bases, err := a.BaseBackups(t.Context(), "c1")
	if err != nil || len(bases) != 1 {
		t.Fatalf("%d bases, %v", len(bases), err)
	}
	if err := a.VerifyBase(t.Context(), bases[0], nil); err != nil {
		t.Error(err)
	}
	if got := readBaseKeys(t, a, bases[0], "k000990", "k001010"); len(got) != 20 || !slices.IsSorted(got) || got[0] != "k000990" {
		t.Errorf("a part of the keys: %v", got)
	}

	// If the cluster no longer has the history of an interrupted base, Create begins a new one.
	f.failAfter = 700
	if _, err := a.Create(t.Context(), f, CreateOptions{}); !errors.Is(err, errConnection) {
		t.Fatal(err)
	}
	f.currentRevision += 1 << 20
	f.failAfter, f.compactedRevision = 0, f.currentRevision
	if m, err := a.Create(t.Context(), f, CreateOptions{}); err != nil || m.Revision != f.currentRevision {
		t.Errorf("a new base: %+v, %v", m, err)
	}
}

// TestHistoryLostDuringCreate: a base whose revision was compacted can never be finished, so its objects are deleted.
func TestHistoryLostDuringCreate(t *testing.T) {
	a, dir := newTestArchive(t)
	f := newFakeCluster(5000)
	f.failAfter, f.failure = 700, client.ErrCompacted
	if _, err := a.Create(t.Context(), f, CreateOptions{}); !errors.Is(err, client.ErrCompacted) {
		t.Fatal(err)
	}
	if left, err := filepath.Glob(filepath.Join(dir, "c1", "base", "*", "*")); err != nil || len(left) > 0 {
		t.Errorf("%q are left, %v", left, err)
	}

	// Another process works on the same base, and deletes it while this one compares it with the replicas.
	f.failAfter = 0
	if m, err := a.Create(t.Context(), &deletedBaseSource{f, a}, CreateOptions{}); !errors.As(err, new(*CorruptError)) {
		t.Errorf("a deleted base is complete: %+v, %v", m, err)
	}
}

// TestHistoryLostAlongsideOtherProcess: another process completes the base while this one is still working on it.
func TestHistoryLostAlongsideOtherProcess(t *testing.T) {
	a, _ := newTestArchive(t)
	f := newFakeCluster(500)
	if _, err := a.Create(t.Context(), &completedBaseSource{f, a}, CreateOptions{}); !errors.Is(err, client.ErrCompacted) {
		t.Fatal(err)
	}
	if bases, err := a.BaseBackups(t.Context(), "c1"); err != nil || len(bases) != 1 {
		t.Errorf("of the other process's base, %v are left, %v", bases, err)
	}
}

// completedBaseSource is a cluster whose history is compacted when another process has just completed the base.
type completedBaseSource struct {
	*fakeCluster
	archive *Archive
}

func (s *completedBaseSource) Hashes(ctx context.Context, _ uint64, _ []uint32) ([]Shard, error) {
	if _, err := s.archive.Create(ctx, s.fakeCluster, CreateOptions{}); err != nil {
		return nil, err
	}
	return nil, client.ErrCompacted
}

// deletedBaseSource is a cluster whose base is deleted once all its keys are stored.
type deletedBaseSource struct {
	*fakeCluster
	archive *Archive
}

func (s *deletedBaseSource) Hashes(ctx context.Context, rev uint64, owners []uint32) ([]Shard, error) {
	if err := s.archive.deleteBase(ctx, "c1", rev); err != nil {
		return nil, err
	}
	return s.fakeCluster.Hashes(ctx, rev, owners)
}

// TestCreateStoresChangesSince: a call that resumes an older base also stores what was written between the two calls.
func TestCreateStoresChangesSince(t *testing.T) {
	a, _ := newTestArchive(t)
	f := newFakeCluster(5000)
	f.failAfter = 700
	if _, err := a.Create(t.Context(), f, CreateOptions{}); !errors.Is(err, errConnection) {
		t.Fatal(err)
	}

	f.events = append(f.events, &client.Event{KV: client.KeyValue{
		Key:            "new",
		Value:          []byte("1"),
		CreateRevision: f.currentRevision + 9,
		ModRevision:    f.currentRevision + 9,
		Version:        1,
	}})
	f.currentRevision += 1 << 20
	f.failAfter = 0
	if _, err := a.Create(t.Context(), f, CreateOptions{}); err != nil {
		t.Fatal(err)
	}

	m, changes, err := a.PlanRestore(t.Context(), "c1", f.currentRevision)
	if err != nil {
		t.Fatal(err)
	}
	last := ""
	for l, err := range a.KeysAt(t.Context(), m, changes, f.currentRevision) {
		if err != nil {
			t.Fatal(err)
		}
		last = l.Key
	}
	if last != "new" {
		t.Errorf("the last key is %q", last)
	}
}

// TestCreateCompares: a base that differs from the replicas is not completed.
func TestCreateCompares(t *testing.T) {
	a, _ := newTestArchive(t)
	synctest.Test(t, func(t *testing.T) {
		f := newFakeCluster(100)
		f.hashes, _ = f.Hashes(t.Context(), 0, nil)
		f.hashes[1].Hash = "0000000000000000"
		if _, err := a.Create(t.Context(), f, CreateOptions{}); err == nil || !strings.Contains(err.Error(), "shard 2 has") {
			t.Errorf("create: %v", err)
		}
		if bases, err := a.BaseBackups(t.Context(), "c1"); err != nil || len(bases) != 0 {
			t.Errorf("%d bases, %v", len(bases), err)
		}
	})
}

// TestVerifyNamesTheFile: if any file of a base is changed, truncated or deleted, the error names it.
func TestVerifyNamesTheFile(t *testing.T) {
	a, dir := newTestArchive(t)
	if _, err := a.Create(t.Context(), newFakeCluster(1500), CreateOptions{}); err != nil {
		t.Fatal(err)
	}
	files, err := filepath.Glob(filepath.Join(dir, "c1", "base", "*", "*"))
	if err != nil || len(files) < 4 {
		t.Fatalf("%v, %v", files, err)
	}

	verify := func() error {
		bases, err := a.BaseBackups(t.Context(), "c1")
		for _, m := range bases {
			err = errors.Join(err, a.VerifyBase(t.Context(), m, nil))
		}
		return err
	}

	for _, file := range files {
		intact, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}

		changed := bytes.Clone(intact)
		changed[len(changed)/3] ^= 0x10
		for fault, data := range map[string][]byte{"changed": changed, "truncated": intact[:len(intact)/2], "empty": {}, "gone": nil} {
			if filepath.Base(file) == manifestObject && fault == "gone" {
				continue // the base counts as incomplete then
			}
			if data == nil {
				err = os.Remove(file)
			} else {
				err = os.WriteFile(file, data, 0o600)
			}
			if err != nil {
				t.Fatal(err)
			}

			if err := verify(); err == nil || !strings.Contains(err.Error(), filepath.Base(file)) {
				t.Errorf("%s is %s: %v", filepath.Base(file), fault, err)
			}
		}

		if err := os.WriteFile(file, intact, 0o600); err != nil || verify() != nil {
			t.Fatalf("%v, %v", err, verify())
		}
	}
}

// TestEncryptedArchiveWithoutKey: without the key nothing is written to an encrypted archive. An archive that has a
// plain base all the same can still be used with the key.
func TestEncryptedArchiveWithoutKey(t *testing.T) {
	_, dir := newTestArchive(t)
	store, err := NewEncryptedStore(FolderStore(dir), bytes.Repeat([]byte("k"), MinKeyBytes))
	if err != nil {
		t.Fatal(err)
	}

	sealed := New(store)
	plain := New(FolderStore(dir))
	f := newFakeCluster(100)
	f.currentRevision -= revision.FromDuration(time.Hour)
	create := func(a *Archive) error {
		f.currentRevision += 1 << 20
		_, err := a.Create(t.Context(), f, CreateOptions{})
		return err
	}

	f.failAfter = 50
	if err := create(sealed); !errors.Is(err, errConnection) {
		t.Fatal(err)
	}

	f.failAfter = 0
	for range 2 {
		if err := create(sealed); err != nil {
			t.Fatal(err)
		}
		if err := create(plain); !errors.Is(err, errEncrypted) {
			t.Errorf("without the key: %v", err)
		}
		if err := plain.Prune(t.Context(), "c1", 1); !errors.Is(err, errEncrypted) {
			t.Errorf("pruning without the key: %v", err)
		}
	}

	other, _ := newTestArchive(t)
	if err := create(other); err != nil {
		t.Fatal(err)
	}
	name := basePath("c1", f.currentRevision, manifestObject)
	data, err := other.store.Get(t.Context(), name)
	if err != nil || plain.store.Put(t.Context(), name, data) != nil {
		t.Fatal(err)
	}

	if err := errors.Join(create(sealed), sealed.Prune(t.Context(), "c1", 1)); err != nil {
		t.Errorf("alongside a plain backup: %v", err)
	}
	if bases, err := sealed.BaseBackups(t.Context(), "c1"); err != nil || len(bases) != 1 {
		t.Errorf("%d bases are left, %v", len(bases), err)
	}
}

// TestKeyWithByteOrderMark: some editors add a byte-order mark to a key file, which changes the key. The error says so.
func TestKeyWithByteOrderMark(t *testing.T) {
	_, dir := newTestArchive(t)
	open := func(secret string) *Archive {
		sealed, err := NewEncryptedStore(FolderStore(dir), []byte(secret))
		if err != nil {
			t.Fatal(err)
		}
		return New(sealed)
	}
	secret := strings.Repeat("k", MinKeyBytes)
	if _, err := open(secret).Create(t.Context(), newFakeCluster(100), CreateOptions{}); err != nil {
		t.Fatal(err)
	}
	if _, err := open("\ufeff"+secret).BaseBackups(t.Context(), "c1"); err == nil || !strings.Contains(err.Error(), "byte-order mark") {
		t.Error(err)
	}
}

// TestEncrypted: an encrypted archive can only be read with its key.
func TestEncrypted(t *testing.T) {
	_, dir := newTestArchive(t)
	sealed, err := NewEncryptedStore(FolderStore(dir), bytes.Repeat([]byte("k"), MinKeyBytes))
	if err != nil {
		t.Fatal(err)
	}
	a := New(sealed)
	m, err := a.Create(t.Context(), newFakeCluster(100), CreateOptions{})
	if err != nil {
		t.Fatal(err)
	}

	if err := a.VerifyBase(t.Context(), m, nil); err != nil {
		t.Error(err)
	}
	if _, err := New(FolderStore(dir)).BaseBackups(t.Context(), "c1"); !errors.Is(err, errEncrypted) {
		t.Errorf("without the key: %v", err)
	}

	other, err := NewEncryptedStore(FolderStore(dir), bytes.Repeat([]byte("x"), MinKeyBytes))
	if err != nil {
		t.Fatal(err)
	}
	if _, err := New(other).BaseBackups(t.Context(), "c1"); err == nil || !strings.Contains(err.Error(), "wrong key") {
		t.Errorf("with another key: %v", err)
	}

	part := filepath.Join(dir, basePath("c1", m.Revision, keysObject(0)))
	data, err := os.ReadFile(part)
	if err != nil {
		t.Fatal(err)
	}
	if bytes.Contains(data, []byte("k000001")) {
		t.Error("a key can be read")
	}

	if _, err := NewEncryptedStore(FolderStore(dir), []byte("short")); err == nil {
		t.Error("a short key is accepted")
	}
}

// TestClustersIgnoresOtherFolders: an archive has a directory for each cluster. Clusters skips all other directories, even
// lost+found, which it may not read.
func TestClustersIgnoresOtherFolders(t *testing.T) {
	dir := t.TempDir()
	id := strings.Repeat("0f", 16)
	for _, name := range []string{id, id + "-2", "lost+found", ".snapshot", "backups of web1", id[1:]} {
		if err := os.Mkdir(filepath.Join(dir, name), 0o700); err != nil {
			t.Fatal(err)
		}
	}
	if ids, err := New(FolderStore(dir)).Clusters(t.Context()); err != nil || !slices.Equal(ids, []string{id, id + "-2"}) {
		t.Errorf("%q, %v", ids, err)
	}
}
