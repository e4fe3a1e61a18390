package store

import (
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
// pages of the checkpoint cannot be reused.
func (s *Store) OpenSnapshot() (SnapshotMeta, io.ReadCloser, error) {
	for {
		if err := s.checkUsable(); err != nil {
			return SnapshotMeta{}, nil, err
		}

		f := s.view.Load().file
		if !f.addUser() {
			continue // the file was just replaced or closed
		}
		meta, stream, err := s.streamSnapshot(f)
		if err != nil {
			f.removeUser()
			return SnapshotMeta{}, nil, s.fail(fmt.Errorf("open snapshot: %w", err))
		}
		return meta, stream, nil
	}
}

// streamSnapshot starts a stream of f. The caller must have called f.addUser. If there is no error, the stream calls
// removeUser at its end.
func (s *Store) streamSnapshot(f *file) (meta SnapshotMeta, _ io.ReadCloser, err error) {
	var tx *bbolt.Tx
	err = catchFaults(func() error {
		var err error
		tx, err = f.beginReadTx()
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
		err := catchFaults(func() error {
			_, err := tx.WriteTo(w)
			return err
		})
		_ = tx.Rollback()
		f.openSnapshots.Add(-1)
		f.removeUser()
		s.config.onStep("snapshot:streamed")
		w.CloseWithError(err) // a nil error becomes io.EOF
	}()

	return meta, stream, nil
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
