package memnet

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"sync"
	"time"
)

// Traffic is a digest of the order, arrival times and contents of all writes to a network. Its zero value is ready for use.
type Traffic struct {
	mu     sync.Mutex // guards the fields below
	writes int
	bytes  int
	digest uint32
}

func (t *Traffic) add(arrival time.Time, data []byte) {
	if t == nil {
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.writes++
	t.bytes += len(data)
	t.digest = crc32.Update(t.digest, crc32.IEEETable, binary.AppendVarint(nil, arrival.UnixNano()))
	t.digest = crc32.Update(t.digest, crc32.IEEETable, data)
}

// Bytes returns the total size of all writes.
func (t *Traffic) Bytes() int {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.bytes
}

func (t *Traffic) String() string {
	t.mu.Lock()
	defer t.mu.Unlock()
	return fmt.Sprintf("%d network writes with digest %08x", t.writes, t.digest)
}
