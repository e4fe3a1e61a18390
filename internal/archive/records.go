package archive

import (
	"context"
	"errors"
	"fmt"
	"path"
	"strconv"
	"strings"
)

// A record is a small JSON object tied to one revision: the cause of a gap, lease TTLs, or the users and roles from that
// revision on. Its name contains the revision and a checksum of the content.

func recordName(rev uint64, data []byte) string {
	return fmt.Sprintf("%s-%s.json", formatRevision(rev), sha256Hex(data)[:sumDigits])
}

// recordRevision returns the revision in the name of a record. ok is false for other objects.
func recordRevision(name string) (rev uint64, ok bool) {
	digits, _, _ := strings.Cut(name, "-")
	rev, err := strconv.ParseUint(digits, 10, 64)
	return rev, err == nil
}

func (a *Archive) putRecord(ctx context.Context, cluster, dir string, rev uint64, data []byte) error {
	return a.store.Put(ctx, path.Join(cluster, dir, recordName(rev, data)), data)
}

// readRecord returns the content of a record, and checks it against the checksum in the name.
func (a *Archive) readRecord(ctx context.Context, cluster, dir, object string) ([]byte, error) {
	name := path.Join(cluster, dir, object)
	data, err := a.getExisting(ctx, name)
	if rev, _ := recordRevision(object); err == nil && recordName(rev, data) != object {
		err = &CorruptError{name, errChecksum}
	}
	return data, err
}

// VerifyRecords reads the causes of gaps, the TTLs, and the users and roles that changed between two bases. The error names each
// corrupt object.
func (a *Archive) VerifyRecords(ctx context.Context, cluster string) (corruptErr error) {
	for _, dir := range []string{accessDir, gapDir, leaseDir} {
		objects, err := a.store.List(ctx, path.Join(cluster, dir))
		if err != nil {
			return fmt.Errorf("list %s: %w", dir, err)
		}
		for _, o := range objects {
			if _, ok := recordRevision(o.Name); !ok {
				continue
			}
			_, err := a.readRecord(ctx, cluster, dir, o.Name)
			if err != nil && !errors.As(err, new(*CorruptError)) {
				return err
			}
			corruptErr = errors.Join(corruptErr, err)
		}
	}
	return corruptErr
}

// pruneRecords deletes the records in dir whose revision is less than before.
func (a *Archive) pruneRecords(ctx context.Context, dir string, before uint64) error {
	objects, err := a.store.List(ctx, dir)
	if err != nil {
		return err
	}
	for _, o := range objects {
		if rev, ok := recordRevision(o.Name); ok && rev < before {
			if err := a.store.Delete(ctx, path.Join(dir, o.Name)); err != nil {
				return err
			}
		}
	}
	return nil
}
