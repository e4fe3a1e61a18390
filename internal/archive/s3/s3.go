// Package s3 stores archives in a bucket of an S3-compatible object store.
//
// Such stores vary in the features they support, so this package uses only single-request puts, gets, lists and deletes.
// Only pruning needs the permission to delete.
package s3

import (
	"bytes"
	"context"
	"crypto/md5" //nolint:gosec // S3 defines the checksum
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net/url"
	"path"
	"regexp"
	"strings"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	awss3 "github.com/aws/aws-sdk-go-v2/service/s3"

	"github.com/kvd-io/kvd/internal/archive"
)

// URLPrefix is the prefix of the URLs that Open accepts.
const URLPrefix = "s3://"

// bucketNameRE also accepts the capitals and underscores of old buckets.
var bucketNameRE = regexp.MustCompile(`^[A-Za-z0-9][\w.-]{1,61}[A-Za-z0-9]$`)

// Open returns the store at s3://BUCKET/PREFIX. It is configured by AWS's environment variables and shared files, as
// docs/operations/backup.md describes. It fails if the SDK would skip an identity that they configure.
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
	case !bucketNameRE.MatchString(u.Host):
		return nil, fmt.Errorf("invalid bucket name %q: use 3 to 63 lowercase letters, digits, dots and hyphens", u.Host)
	}

	c, err := newConnection(u.Host)
	if err != nil {
		return nil, err
	}
	return &bucket{connection: c, prefix: strings.Trim(u.Path, "/")}, nil
}

// bucket is an archive.Store that keeps its objects under a prefix in an S3 bucket.
type bucket struct {
	*connection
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

	sum := md5.Sum(data) //nolint:gosec // buckets with Object Lock require a checksum
	return b.request(ctx, func(options func(*awss3.Options)) error {
		_, err := b.client.PutObject(ctx, &awss3.PutObjectInput{
			Bucket:     &b.name,
			Key:        b.key(name),
			Body:       bytes.NewReader(data),
			ContentMD5: new(base64.StdEncoding.EncodeToString(sum[:])),
		}, options)
		return err
	})
}

func (b *bucket) key(name string) *string { return new(path.Join(b.prefix, name)) }

// Get implements archive.Store.
func (b *bucket) Get(ctx context.Context, name string) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()

	var data []byte
	get := func(options func(*awss3.Options)) error {
		object, err := b.client.GetObject(ctx, &awss3.GetObjectInput{Bucket: &b.name, Key: b.key(name)}, options)
		if err != nil {
			return err
		}
		defer func() { _ = object.Body.Close() }()

		data, err = io.ReadAll(io.LimitReader(object.Body, archive.MaxObjectBytes+1))
		if err != nil {
			return fmt.Errorf("%w: %w", errReadBody, err)
		}
		return nil
	}

	err := b.request(ctx, get)
	for attempt := 1; attempt < maxAttempts && errors.Is(err, errReadBody); attempt++ {
		err = b.request(ctx, get)
	}
	if err != nil {
		return nil, err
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
	add := func(key *string, size int64) {
		name := strings.TrimPrefix(aws.ToString(key), prefix)
		if plain := strings.TrimSuffix(name, "/"); plain != "" {
			objects = append(objects, archive.Object{Name: plain, Size: size, IsFolder: plain != name})
		}
	}

	err := b.request(ctx, func(options func(*awss3.Options)) error {
		objects = nil
		pages := awss3.NewListObjectsV2Paginator(b.client, &awss3.ListObjectsV2Input{Bucket: &b.name, Prefix: &prefix, Delimiter: new("/")})
		for pages.HasMorePages() {
			page, err := pages.NextPage(ctx, options)
			if err != nil {
				return err
			}
			// The SDK takes any web page for an empty list, and a truncated list without a token for a complete one.
			if (page.Name == nil && page.IsTruncated == nil) || (aws.ToBool(page.IsTruncated) && !pages.HasMorePages()) {
				return errNotS3
			}
			for _, o := range page.Contents {
				add(o.Key, aws.ToInt64(o.Size))
			}
			for _, folder := range page.CommonPrefixes {
				add(folder.Prefix, 0 /* size */)
			}
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	return objects, nil
}

// Delete implements archive.Store.
func (b *bucket) Delete(ctx context.Context, name string) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()

	return b.request(ctx, func(options func(*awss3.Options)) error {
		_, err := b.client.DeleteObject(ctx, &awss3.DeleteObjectInput{Bucket: &b.name, Key: b.key(name)}, options)
		// AWS accepts the delete of a missing object, but other stores, such as Google Cloud Storage, do not.
		if errorCode(err) == "NoSuchKey" {
			return nil
		}
		return err
	})
}
