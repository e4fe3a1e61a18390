package shard

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/store"
)

const (
	// copyChunkBytes is how much of a data file one request returns.
	copyChunkBytes = 2 << 20
	// copyStallTimeout is how long either side of a copy waits for the other.
	copyStallTimeout = 30 * time.Second
)

var errUnknownCopy = errors.New("the copy has ended")

// outgoingCopies holds the data files that other nodes are copying to repair their replicas. A node copies one at a time.
type outgoingCopies struct {
	mu     sync.Mutex // guards byNode
	byNode map[string]*outgoingCopy
}

type outgoingCopy struct {
	id     uint64
	stream io.ReadCloser
	idle   *time.Timer // closes stream, which keeps the store from reusing pages

	mu   sync.Mutex // held while stream is read
	sent int64
}

// open begins a copy of r's data file for a node, and ends that node's previous one.
func (c *outgoingCopies) open(ctx context.Context, node string, r *Replica, m *Map, req *peerpb.OpenCopy) (id uint64, size int64, err error) {
	// The other replicas from before a disaster recovery may have writes that the shard has lost.
	isOtherSurvivor := func(member *kvdpb.Member) bool { return member.Alone > 0 && member.Number != r.Member().Number }
	if slices.ContainsFunc(m.Members(r.ID()), isOtherSurvivor) {
		return 0, 0, errors.New("the shard is being recovered from another replica")
	}

	minIndex := req.MinIndex
	if req.Linearizable {
		if err := r.Linearize(ctx); err != nil {
			return 0, 0, err
		}
		minIndex = max(minIndex, r.Store().AppliedIndex())
	}

	// On a full disk, the last checkpoint may be recent enough.
	if err := r.Store().Checkpoint(ctx); err != nil && !errors.Is(err, store.ErrNoSpace) {
		return 0, 0, err
	}
	meta, stream, err := r.Store().OpenSnapshot()
	if err != nil {
		return 0, 0, err
	}
	if meta.Index < minIndex {
		return 0, 0, errors.Join(fmt.Errorf("its data file is at entry %d, but %d is needed", meta.Index, minIndex), stream.Close())
	}

	next := &outgoingCopy{
		id:     rand.Uint64(),
		stream: stream,
		idle:   time.AfterFunc(copyStallTimeout, func() { _ = stream.Close() }),
	}
	c.mu.Lock()
	previous := c.byNode[node]
	c.byNode[node] = next
	c.mu.Unlock()
	if previous != nil {
		previous.close()
	}
	return next.id, meta.Size, nil
}

// read returns the next bytes of a node's copy, or none at its end.
func (c *outgoingCopies) read(node string, req *peerpb.ReadCopy) ([]byte, error) {
	c.mu.Lock()
	current := c.byNode[node]
	c.mu.Unlock()
	if current == nil || current.id != req.Copy {
		return nil, errUnknownCopy
	}

	current.mu.Lock()
	defer current.mu.Unlock()
	if current.sent != req.Offset {
		return nil, errUnknownCopy
	}
	current.idle.Reset(copyStallTimeout)

	data, err := io.ReadAll(io.LimitReader(current.stream, copyChunkBytes))
	current.sent += int64(len(data))
	if err != nil || len(data) == 0 {
		current.close()
	}
	return data, err
}

func (c *outgoingCopy) close() {
	c.idle.Stop()
	_ = c.stream.Close() // cannot fail
}
