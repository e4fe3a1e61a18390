package etcdfile

import (
	"cmp"
	"math"
	"time"

	"google.golang.org/protobuf/encoding/protowire"
)

// Lease is a lease in a snapshot.
type Lease struct {
	ID   uint64
	TTL  time.Duration
	Left time.Duration // as of etcd's last lease checkpoint, or else TTL
}

// Field numbers of etcd's Lease protobuf message.
const (
	fieldLeaseID      = 1
	fieldTTL          = 2
	fieldRemainingTTL = 3
)

// readLeases returns the leases of a snapshot by ID.
func readLeases(db *tree) (map[uint64]Lease, error) {
	leases := make(map[uint64]Lease)
	_, err := db.eachInBucket("lease", func(_, data []byte) error {
		lease, err := parseLease(data)
		if lease.ID != 0 {
			leases[lease.ID] = lease
		}
		return err
	})
	return leases, err
}

func parseLease(data []byte) (lease Lease, err error) {
	for len(data) > 0 {
		number, kind, n := protowire.ConsumeField(data)
		if n < 0 {
			return lease, errCorrupt
		}
		_, _, tagBytes := protowire.ConsumeTag(data)
		value, _ := protowire.ConsumeVarint(data[tagBytes:])
		data = data[n:]

		switch {
		case kind != protowire.VarintType:
		case number == fieldLeaseID:
			lease.ID = value
		case number == fieldTTL:
			lease.TTL = seconds(value)
		case number == fieldRemainingTTL:
			lease.Left = seconds(value)
		}
	}
	lease.Left = cmp.Or(lease.Left, lease.TTL)
	return lease, nil
}

func seconds(n uint64) time.Duration { return time.Duration(min(n, math.MaxUint32)) * time.Second }
