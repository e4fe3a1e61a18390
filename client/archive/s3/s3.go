// Package s3 stores archives in a bucket of an S3-compatible object store.
//
// Such stores vary in the features they support, so this package uses only single-request puts, gets, lists and deletes.
// Only pruning needs the permission to delete.
//
// This package is not a stable API; see docs/internals/formats.md.
package s3

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/url"
	"path"
	"strings"
	"time"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/s3utils"

	"github.com/kvd-io/kvd/client/archive"
)

// URLPrefix is the prefix of the URLs that Open accepts.
const URLPrefix = "s3://"

// Open returns the store at s3://BUCKET/PREFIX. It is configured by AWS's environment variables and shared files, as
// docs/operations/backup.md describes. It fails if they select an identity or an endpoint that it does not support.
func Open(location string) (archive.Store, error) {
	u, err := url.Parse(location)
	namesBucket := err == nil && u.Scheme+"://" == URLPrefix && u.Host != ""
	switch {
	case !namesBucket || u.RawQuery != "" || u.Fragment != "":
		return nil, fmt.Errorf("expected %sBUCKET/PREFIX", URLPrefix) // the URL itself may contain secrets
	case u.User != nil:
		return nil, errors.New("the URL must not contain credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")
	case u.Port() != "":
		return nil, fmt.Errorf("expected %sBUCKET/PREFIX, with the object store's address in AWS_ENDPOINT_URL", URLPrefix)
	case s3utils.CheckValidBucketName(u.Host) != nil: // the requests would fail as if the store were unavailable
		return nil, fmt.Errorf("invalid bucket name %q: use 3 to 63 lowercase letters, digits, dots and hyphens", u.Host)
	}

	c, err := newConnection()
	if err != nil {
		return nil, err
	}
	return &bucket{connection: c, name: u.Host, prefix: strings.Trim(u.Path, "/")}, nil
}

// bucket is an archive.Store that keeps its objects under a prefix in an S3 bucket.
type bucket struct {
	*connection
	name   string
	prefix string
}

// requestTimeout bounds a request. It is long enough for the largest object on a slow connection.
const requestTimeout = 10 * time.Minute

// Put implements archive.Store.
func (b *bucket) Put(ctx context.Context, name string, data []byte) error {
	if err := archive.CheckObjectSize(name, int64(len(data))); err != nil {
		return err
	}

	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()

	o := minio.PutObjectOptions{DisableMultipart: true, SendContentMd5: true} // buckets with Object Lock require a checksum
	err := b.request(func(c *minio.Client) error {
		_, err := c.PutObject(ctx, b.name, path.Join(b.prefix, name), bytes.NewReader(data), int64(len(data)), o)
		return err
	})
	return b.wrapError(err)
}

// Get implements archive.Store.
func (b *bucket) Get(ctx context.Context, name string) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()

	var data []byte
	err := b.request(func(c *minio.Client) error {
		object, err := c.GetObject(ctx, b.name, path.Join(b.prefix, name), minio.GetObjectOptions{})
		if err != nil {
			return err
		}
		defer func() { _ = object.Close() }()

		data, err = io.ReadAll(io.LimitReader(object, archive.MaxObjectBytes+1))
		return err
	})
	if err != nil {
		return nil, b.wrapError(err)
	}
	if len(data) > archive.MaxObjectBytes {
		return nil, fmt.Errorf("%s exceeds the maximum object size of %d bytes", name, archive.MaxObjectBytes)
	}
	return data, nil
}

// List implements archive.Store.
func (b *bucket) List(ctx context.Context, dir string) ([]archive.Object, error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()

	prefix := path.Join(b.prefix, dir)
	if prefix != "" {
		prefix += "/"
	}

	var objects []archive.Object
	err := b.request(func(c *minio.Client) error {
		objects = nil
		for o := range c.ListObjects(ctx, b.name, minio.ListObjectsOptions{Prefix: prefix}) {
			if o.Err != nil {
				return o.Err
			}
			name := strings.TrimPrefix(o.Key, prefix)
			if plain := strings.TrimSuffix(name, "/"); plain != "" {
				objects = append(objects, archive.Object{Name: plain, Size: o.Size, IsFolder: plain != name})
			}
		}
		return ctx.Err() // between pages, ListObjects stops silently if ctx is done
	})
	if err != nil {
		return nil, b.wrapError(err)
	}
	return objects, nil
}

// Delete implements archive.Store.
func (b *bucket) Delete(ctx context.Context, name string) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()

	err := b.request(func(c *minio.Client) error {
		return c.RemoveObject(ctx, b.name, path.Join(b.prefix, name), minio.RemoveObjectOptions{})
	})
	return b.wrapError(err)
}
