package store

import (
	"errors"
	"fmt"
	"os"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/poll"
)

// overwrite writes data into the file at path, as a faulty disk or an interrupted checkpoint would.
func overwrite(t *testing.T, path string, offset int64, data []byte) {
	t.Helper()
	f, err := os.OpenFile(path, os.O_WRONLY, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	if _, err := f.WriteAt(data, offset); err != nil {
		t.Fatal(err)
	}
}

// If the newest meta page of an open file becomes corrupt, bbolt silently returns to the previous checkpoint. The store
// must neither serve that state nor build on it.
func TestCorruptMetaPageWhileOpen(t *testing.T) {
	operations := map[string]func(t *testing.T, s *Store) error{
		"get": func(t *testing.T, s *Store) error {
			_, _, err := s.Get(t.Context(), []byte("second"), 0)
			return err
		},
		"apply": func(_ *testing.T, s *Store) error {
			b := s.Begin(s.AppliedIndex()+1, 1)
			defer b.Commit(0)
			_, _, err := b.GetMeta([]byte("second"))
			return err
		},
		"checkpoint": func(t *testing.T, s *Store) error {
			s.Begin(s.AppliedIndex()+1, 1).Commit(0)
			return s.Checkpoint(t.Context())
		},
		"reclaim": func(t *testing.T, s *Store) error {
			release, err := s.pauseCheckpoints(t.Context())
			if err != nil {
				return err
			}
			defer release()
			return s.reclaimPages()
		},
	}

	for name, operation := range operations {
		for _, reopened := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s, reopened %v", name, reopened), func(t *testing.T) {
				cfg := testConfig(t.TempDir())
				s := mustOpen(t, cfg)
				for _, key := range []string{"first", "second"} {
					putInOneEntry(t, s, key)
					mustCheckpoint(t, s)
				}
				if reopened {
					s.Close()
					s = mustOpen(t, cfg)
				}
				defer s.Close()

				meta, err := readMeta(s.view.Load().file.handle)
				if err != nil {
					t.Fatal(err)
				}
				overwrite(t, cfg.Path, int64(meta.txid%metaPageCount)*meta.pageSize+boltMetaChecksumOffset, make([]byte, 8))

				if err := operation(t, s); !errors.Is(err, ErrFailed) || !errors.Is(err, ErrCorrupt) {
					_, found, _ := s.Get(t.Context(), []byte("second"), 0)
					t.Errorf("got %v, want a failed store; checkpoint at entry %d, key of entry 2 found: %v", err, s.CheckpointMeta().Index, found)
				}
			})
		}
	}
}

// Without a valid meta page, bbolt panics while it holds its locks. If that happens in a prefetch, which ignores errors,
// the next lookup must fail the store instead of waiting for these locks.
func TestPrefetchWithoutMetaPages(t *testing.T) {
	cfg := testConfig(t.TempDir())
	s := mustOpen(t, cfg)
	overwrite(t, cfg.Path, 0, make([]byte, metaPageCount*os.Getpagesize()))

	result := make(chan error, 1)
	go func() {
		b := s.Begin(1, 1)
		b.prefetchFromFile([][]byte{[]byte("key")})
		_, _, err := b.GetMeta([]byte("key"))
		b.Commit(0)
		result <- err
	}()

	select {
	case err := <-result:
		s.Close()
		if !errors.Is(err, ErrFailed) {
			t.Errorf("got %v, want ErrFailed", err)
		}
	case <-time.After(poll.Timeout()): // virtual time does not advance while a goroutine waits for a mutex
		t.Fatal("the lookup hangs")
	}
}

// A snapshot keeps the page size of the host that sent it. Such a file opens after a crash during a checkpoint, which
// reuses the pages of the older meta page and then overwrites that page.
func TestCrashWithForeignPageSize(t *testing.T) {
	for _, torn := range []string{"root page", "meta page"} {
		t.Run(torn, func(t *testing.T) {
			cfg := testConfig(t.TempDir())
			createWithPageSize(t, cfg.Path, 4*os.Getpagesize())
			s := mustOpen(t, cfg)
			putInOneEntry(t, s, "key")
			data := checkpointedFile(t, s)
			older, _ := parseMeta(data)
			if newer, _ := parseMeta(data[older.pageSize:]); newer.txid <= older.txid {
				t.Fatalf("the meta pages have transactions %d and %d, want the second to be newer", older.txid, newer.txid)
			}

			offset := int64(0)
			if torn == "root page" {
				offset = int64(older.rootPage) * older.pageSize
			}
			overwrite(t, cfg.Path, offset, make([]byte, older.pageSize))

			s = mustOpen(t, cfg)
			defer s.Close()
			mustBeIntact(t, s)
			if _, found, err := s.Get(t.Context(), []byte("key"), 0); !found || err != nil {
				t.Errorf("found %v, %v; want the key", found, err)
			}
		})
	}
}
