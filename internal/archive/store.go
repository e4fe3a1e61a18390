package archive

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/internal/follow"
)

// Store holds the objects of an archive. Names are paths with slashes.
type Store interface {
	// Put writes an object atomically. An object of that name may already exist, and has the same content unless it is
	// corrupt.
	Put(ctx context.Context, name string, data []byte) error
	// Get returns an object. The error is fs.ErrNotExist if there is none.
	Get(ctx context.Context, name string) ([]byte, error)
	// List returns the direct children of dir, sorted by name. A missing directory is empty.
	List(ctx context.Context, dir string) ([]Object, error)
	// Delete deletes an object if it exists.
	Delete(ctx context.Context, name string) error
}

// Object is an object or a directory in a Store.
type Object struct {
	Name     string // base name, without the directory
	Size     int64
	IsFolder bool
}

// MaxObjectBytes bounds the size of an object, because objects are read into memory as a whole. It is far above the usual
// size: a revision is never split between segments, and earlier releases did not split watch updates either.
const MaxObjectBytes = 1 << 30

// CheckObjectSize fails if an object exceeds MaxObjectBytes. A Store must not accept an object that it cannot return.
func CheckObjectSize(name string, size int64) error {
	if size > MaxObjectBytes {
		return fmt.Errorf("%s is %d bytes, more than the maximum object size of %d", name, size, MaxObjectBytes)
	}
	return nil
}

// ErrStoreUnavailable is returned by a Store for transient failures.
var ErrStoreUnavailable = errors.New("the store is temporarily unavailable")

// ErrStoreDenied is returned by a Store that rejects the credentials.
var ErrStoreDenied = errors.New("rejected the credentials")

// retryingStore retries requests for as long as the store is unavailable.
type retryingStore struct {
	Store
	// historyLost is closed once the cluster has dropped the history that the backup needs, so that waiting any longer is
	// useless. It may be nil.
	historyLost <-chan struct{}
	report      func(message string) // may be nil
}

// Put implements Store.
func (s *retryingStore) Put(ctx context.Context, name string, data []byte) error {
	return s.retry(ctx, func() error { return s.Store.Put(ctx, name, data) })
}

// Get implements Store.
func (s *retryingStore) Get(ctx context.Context, name string) (data []byte, err error) {
	err = s.retry(ctx, func() error {
		data, err = s.Store.Get(ctx, name)
		return err
	})
	return data, err
}

// List implements Store.
func (s *retryingStore) List(ctx context.Context, dir string) (objects []Object, err error) {
	err = s.retry(ctx, func() error {
		objects, err = s.Store.List(ctx, dir)
		return err
	})
	return objects, err
}

func (s *retryingStore) retry(ctx context.Context, request func() error) error {
	for attempt := 0; ; attempt++ {
		err := request()
		switch {
		case !errors.Is(err, ErrStoreUnavailable):
			return err
		case ctx.Err() != nil:
			return ctx.Err()
		}

		if attempt == 0 && s.report != nil {
			s.report(err.Error() + "; retrying")
		}
		select {
		case <-time.After(follow.RetryInterval):
		case <-s.historyLost:
			return err
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}
