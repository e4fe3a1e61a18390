package gateway

import (
	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client"
)

// maxReadAheads limits the transactions for which a request reads ahead concurrently.
const maxReadAheads = 128

// ReadAhead fetches what transactions are going to read, and declares that many copies of each key; see Collect. The reservation then
// keeps that memory, so that the caller declares the keys that it uses within it, and not a second time.
func (r *Response) ReadAhead(copies int, reads ...*client.ReadAhead) error {
	r.mu.Lock()
	declared := r.declared
	r.mu.Unlock()

	charge := func(kv *client.KeyValue) error { return r.Add(copies * SizeOf(kv)) }
	var fetches errgroup.Group
	fetches.SetLimit(maxReadAheads)
	for _, read := range reads {
		fetches.Go(func() error { return read.Fetch(charge) })
	}
	if err := fetches.Wait(); err != nil {
		return err
	}

	r.mu.Lock()
	defer r.mu.Unlock()
	r.awaited = max(r.awaited, r.declared)
	r.declared = declared
	return nil
}
