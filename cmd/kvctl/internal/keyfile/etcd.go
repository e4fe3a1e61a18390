package keyfile

import (
	"bufio"
	"os"
	"time"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/etcdfile"
	"github.com/kvd-io/kvd/internal/archive"
)

func isEtcd(r *bufio.Reader) bool {
	head, _ := r.Peek(etcdfile.HeadBytes) // a shorter file is not a snapshot
	return etcdfile.IsSnapshot(head)
}

func (f *File) readEtcdSnapshot(yield func(Entry) bool) error {
	file, err := os.Open(f.path)
	if err != nil {
		return err
	}
	defer file.Close()

	stopped := false
	err = etcdfile.Read(file, f.size, func(k etcdfile.Key) bool {
		stopped = !yield(newEtcdEntry(k))
		return !stopped
	})
	if err == nil && stopped {
		return errStopped
	}
	return err
}

// newEtcdEntry converts a key of a snapshot. The snapshot has no clock, so a TTL starts now, as it does when etcd restores the
// snapshot.
func newEtcdEntry(k etcdfile.Key) Entry {
	isLock := archive.IsLockKey(k.Name, k.Lease.ID)
	if k.Lease.TTL > 0 && !isLock {
		return Entry{Key: k.Name, Value: k.Value, Expires: time.Now().Add(k.Lease.Left)}
	}
	return Entry{Key: k.Name, Value: k.Value, Leased: k.Leased, IsLock: isLock}
}
