package archive

import (
	"context"
	"errors"
	"fmt"
	"path"
	"strconv"
	"strings"
)

// Records are small JSON objects about one revision: the cause of a gap, TTLs, or the users and roles from then on. Their
// names have the revision, and a checksum of the content.

func recordName(at uint64, data []byte) string {
	return fmt.Sprintf("%s-%s.json", formatRevision(at), sha256Hex(data)[:sumDigits])
}

// recordRevision returns the revision in the name of a record. ok is false for other objects.
func recordRevision(name string) (at uint64, ok bool) {
	digits, _, _ := strings.Cut(name, "-")
	at, err := strconv.ParseUint(digits, 10, 64)
	return at, err == nil
}

func (a *Archive) putRecord(ctx context.Context, cluster, folder string, at uint64, data []byte) error {
	return a.store.Put(ctx, path.Join(cluster, folder, recordName(at, data)), data)
}

// readRecord returns the content of a record, and checks it against the checksum in the name.
func (a *Archive) readRecord(ctx context.Context, cluster, folder, object string) ([]byte, error) {
	name := path.Join(cluster, folder, object)
	data, err := a.getExisting(ctx, name)
	if at, _ := recordRevision(object); err == nil && recordName(at, data) != object {
		err = &CorruptError{name, errChecksum}
	}
	return data, err
}

// VerifyRecords reads the causes of gaps, the TTLs, and the users and roles that changed between two bases. The error names each
// damaged object.
func (a *Archive) VerifyRecords(ctx context.Context, cluster string) (damaged error) {
	for _, folder := range []string{accessDir, gapDir, leaseDir} {
		objects, err := a.store.List(ctx, path.Join(cluster, folder))
		if err != nil {
			return fmt.Errorf("list %s: %w", folder, err)
		}
		for _, o := range objects {
			if _, ok := recordRevision(o.Name); !ok {
				continue
			}
			_, err := a.readRecord(ctx, cluster, folder, o.Name)
			if err != nil && !errors.As(err, new(*CorruptError)) {
				return err
			}
			damaged = errors.Join(damaged, err)
		}
	}
	return damaged
}

// pruneRecords deletes the records in a folder that are about earlier revisions.
func (a *Archive) pruneRecords(ctx context.Context, folder string, before uint64) error {
	objects, err := a.store.List(ctx, folder)
	if err != nil {
		return err
	}
	for _, o := range objects {
		if at, ok := recordRevision(o.Name); ok && at < before {
			if err := a.store.Delete(ctx, path.Join(folder, o.Name)); err != nil {
				return err
			}
		}
	}
	return nil
}
