package etcd

import (
	"context"
	"hash/maphash"
	"sync"

	"github.com/kvd-io/kvd/internal/admission"
	"github.com/kvd-io/kvd/server/gateway"
)

const (
	maxReadsPerConnection = 256
	readSlotBuckets       = 256
)

// readSlots limits the concurrent reads of each connection. The connections of a host share one client of the cluster, so a
// small request would otherwise queue behind the whole of another connection's burst of large reads. Connections are hashed
// to buckets, so that a connection needs no state of its own.
type readSlots struct {
	meter   *admission.Meter
	seed    maphash.Seed
	buckets [readSlotBuckets]chan struct{}
}

func newReadSlots(meter *admission.Meter) *readSlots {
	s := &readSlots{meter: meter, seed: maphash.MakeSeed()}
	for i := range s.buckets {
		s.buckets[i] = make(chan struct{}, maxReadsPerConnection)
	}
	return s
}

// run waits for a free slot for the connection with remote address addr, and then calls read. If that waits for the memory of its
// response, it gives the slot up.
func (s *readSlots) run(ctx context.Context, addr string, response *gateway.Response, read func() error) error {
	bucket := s.buckets[maphash.String(s.seed, addr)%readSlotBuckets]
	if !admission.Send(ctx, s.meter, admission.EtcdReads, bucket, struct{}{}) {
		return ctx.Err()
	}
	release := sync.OnceFunc(func() { <-bucket })
	defer release()
	response.OnWait(release)
	return read()
}
