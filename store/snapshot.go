package store

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"

	"go.etcd.io/bbolt"
)

// snapshotStream is a snapshot that is being sent: a goroutine writes the pages of a read transaction to a pipe.
type snapshotStream struct {
	store *Store
	file  *file
	pipe  *io.PipeReader
	ended chan struct{} // closed when the goroutine has exited
	once  sync.Once
}

// OpenSnapshot returns the last checkpoint as a stream of meta.Size bytes. Close the stream soon, because until then the
// pages of the checkpoint cannot be reused. If they turn out to be corrupt, the stream ends with an error instead of
// io.EOF, and the store fails.
func (s *Store) OpenSnapshot() (SnapshotMeta, io.ReadCloser, error) {
	f, err := s.useFile()
	if err != nil {
		return SnapshotMeta{}, nil, err
	}
	meta, stream, err := s.streamSnapshot(f)
	if err != nil {
		f.removeUser()
		return SnapshotMeta{}, nil, s.fail(fmt.Errorf("open snapshot: %w", err))
	}
	return meta, stream, nil
}

// streamSnapshot starts a stream of f. The caller must have called f.addUser. If there is no error, the stream calls
// removeUser at its end.
func (s *Store) streamSnapshot(f *file) (meta SnapshotMeta, _ io.ReadCloser, err error) {
	var tx *bbolt.Tx
	var pinned commit
	err = catchFaults(func() error {
		var err error
		tx, pinned, err = f.pinCommit()
		if err != nil {
			return err
		}

		// Read the metadata in the transaction that is streamed, so that both are from the same checkpoint.
		state, err := readState(tx.Bucket(metaBucket))
		if err != nil {
			return err
		}
		meta = state.meta(tx.Size())
		return nil
	})
	if err != nil {
		if tx != nil {
			_ = tx.Rollback()
		}
		return meta, nil, err
	}
	s.config.onStep("snapshot:opened")

	r, w := io.Pipe()
	stream := &snapshotStream{
		store: s,
		file:  f,
		pipe:  r,
		ended: make(chan struct{}),
	}
	s.mu.Lock()
	s.snapshotStreams = append(s.snapshotStreams, stream)
	s.mu.Unlock()

	f.openSnapshots.Add(1)
	go func() {
		defer close(stream.ended)
		err := f.writeCommit(w, pinned)
		_ = tx.Rollback()
		f.openSnapshots.Add(-1)
		f.removeUser()
		if errors.Is(err, ErrCorrupt) {
			err = s.fail(fmt.Errorf("send snapshot: %w", err))
		}
		s.config.onStep("snapshot:streamed")
		w.CloseWithError(err) // a nil error becomes io.EOF
	}()

	return meta, stream, nil
}

// writeCommit writes a data file with the pages of a pinned commit, and verifies them on the way.
func (f *file) writeCommit(w io.Writer, c commit) error {
	write := func(pages []byte) error {
		_, err := w.Write(pages)
		return err
	}

	want := f.sumsOf(c)
	for id := range uint64(metaPageCount) {
		page := make([]byte, c.meta.pageSize)
		copy(page, c.meta.encoded[:])
		binary.NativeEndian.PutUint64(page, id)
		if want != nil {
			want.putInto(page)
		}
		if err := write(page); err != nil {
			return err
		}
	}

	counted, err := sumPages(context.Background(), f.handle, c.meta, allParts, write)
	if err != nil || want == nil {
		return err
	}
	return want.compare(counted, allParts)
}

func (r *snapshotStream) Read(p []byte) (int, error) { return r.pipe.Read(p) }

// Close releases the stream, even if it was not read to the end.
func (r *snapshotStream) Close() error {
	r.abort(io.ErrClosedPipe)
	return nil
}

func (r *snapshotStream) abort(cause error) {
	r.once.Do(func() {
		r.pipe.CloseWithError(cause)
		<-r.ended

		s := r.store
		s.mu.Lock()
		s.snapshotStreams = slices.DeleteFunc(s.snapshotStreams, func(o *snapshotStream) bool { return o == r })
		s.mu.Unlock()
	})
}
