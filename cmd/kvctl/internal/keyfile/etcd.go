package keyfile

import (
	"bufio"
	"os"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/etcdfile"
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
		stopped = !yield(Entry{Key: k.Name, Value: k.Value, Leased: k.Leased})
		return !stopped
	})
	if err == nil && stopped {
		return errStopped
	}
	return err
}
