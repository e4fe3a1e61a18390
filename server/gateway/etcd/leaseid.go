package etcd

import (
	"context"
	"fmt"
	"strconv"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// etcd clients may choose the ID of a lease, but kvd always assigns its own. For such a lease, the keyspace stores two
// records that translate between the IDs and are attached to the lease. The lease itself lives outside the keyspace's
// slot. Leases inside the slot have the same ID in both APIs, so they need no lookup.
//
// A slot is a hash partition of the keys, and a kvd lease ID encodes its slot, so the ID alone shows whether it needs
// translation. For example, if a client chooses the ID 0x2a and kvd assigns 0x9f01, the records are:
//
//	chosen/2a   = 9f01   translates requests (storedLeaseID)
//	stored/9f01 = 2a     translates responses (chosenLeaseID)
//
// 'kvctl backup restore --with-leased' restores the records without the leases. Such records count as missing.
const (
	chosenToStoredPrefix = kvdpb.SpaceLeasePrefix + "chosen/" // + chosen ID; the value is the ID in kvd
	storedToChosenPrefix = kvdpb.SpaceLeasePrefix + "stored/" // + ID in kvd; the value is the chosen ID
)

// leaseRecordKey returns the key of a record about a lease.
func (s Keyspace) leaseRecordKey(prefix string, id uint64) string {
	return s.tag + prefix + strconv.FormatUint(id, 16)
}

// ownsLease reports whether a lease is in the slot of the keyspace.
func (s Keyspace) ownsLease(lease uint64) bool {
	return slot.OfLease(lease) == slot.Of([]byte(s.tag))
}

// needsTranslation reports whether a lease ID can differ between the two APIs.
func (s Keyspace) needsTranslation(id int64) bool { return id != 0 && !s.ownsLease(uint64(id)) }

// leaseOwnerName returns a name outside the slot of the keyspace, which determines the slot of leases with chosen IDs.
func (s Keyspace) leaseOwnerName() string {
	for n := 1; ; n++ {
		name := fmt.Sprintf("{etcd/%s/leases/%d}", s.Name, n)
		if slot.Of([]byte(name)) != slot.Of([]byte(s.tag)) {
			return name
		}
	}
}

// grantWithChosenID grants a lease with an ID that the client has chosen. IDs in the slot of the keyspace are rejected,
// because kvd assigns them itself. It returns the revision at which the ID was recorded.
func (s *Server) grantWithChosenID(ctx context.Context, c *client.Client, id int64, ttl time.Duration) (revision uint64, err error) {
	if s.keyspace.ownsLease(uint64(id)) {
		return 0, errLeaseExists
	}
	lease, err := c.Grant(ctx, ttl, client.ForLock(s.keyspace.leaseOwnerName()))
	if err != nil {
		return 0, err
	}

	// The ID is free if its record is missing or has no lease.
	chosen := s.keyspace.leaseRecordKey(chosenToStoredPrefix, uint64(id))
	stored := s.keyspace.leaseRecordKey(storedToChosenPrefix, lease)
	res, err := c.Txn(ctx, client.Txn{If: []client.Compare{client.IfLease(chosen, client.Equal, 0)}, Then: []client.Op{
		client.OpPut(chosen, strconv.AppendUint(nil, lease, 16), client.WithLease(lease), client.AllowReserved()),
		client.OpPut(stored, strconv.AppendUint(nil, uint64(id), 16), client.WithLease(lease), client.AllowReserved()),
	}})
	if err == nil && !res.Succeeded {
		err = errLeaseExists
	}
	if err != nil {
		_ = c.Revoke(ctx, lease) // if this fails, the lease expires
	}
	return res.Revision, err
}

// storedLeaseID translates an etcd client's lease ID to the kvd lease ID.
func (s *Server) storedLeaseID(ctx context.Context, c *client.Client, id int64) (uint64, error) {
	if !s.keyspace.needsTranslation(id) {
		return uint64(id), nil
	}
	res, err := c.GetWithInfo(ctx, s.keyspace.leaseRecordKey(chosenToStoredPrefix, uint64(id)))
	switch {
	case err != nil:
		return 0, toEtcdError(err)
	case !res.Found || res.KV.Lease == 0:
		return 0, errLeaseNotFound
	}
	return parseLeaseRecord(&res.KV)
}

// chosenLeaseID returns the ID by which clients know a lease outside the slot of the keyspace. It searches the history,
// because the lease may have ended, and old versions of its keys still refer to it.
func (s *Server) chosenLeaseID(ctx context.Context, c *client.Client, stored int64) (int64, error) {
	recordKey := s.keyspace.leaseRecordKey(storedToChosenPrefix, uint64(stored))
	for v, err := range c.History(ctx, recordKey) {
		if err != nil {
			return 0, toEtcdError(err)
		}
		if !v.Deleted {
			id, err := parseLeaseRecord(&v.KeyValue)
			return int64(id), err
		}
	}
	return stored, nil // granted through the native API
}

// parseLeaseRecord returns the ID in a record.
func parseLeaseRecord(record *client.KeyValue) (uint64, error) {
	id, err := strconv.ParseUint(string(record.Value), 16, 64)
	if err != nil {
		return 0, fmt.Errorf("lease record %q: %w", record.Key, err)
	}
	return id, nil
}

// readLeaseRecords reads the records of lease IDs together. The result has a zero record for each ID that has none.
func (s *Server) readLeaseRecords(ctx context.Context, c *client.Client, prefix string, ids []*int64) (map[int64]client.KeyValue, error) {
	if len(ids) == 0 {
		return nil, nil
	}
	keys := make([]string, len(ids))
	for i, id := range ids {
		keys[i] = s.keyspace.leaseRecordKey(prefix, uint64(*id))
	}
	found, err := c.Internal().GetEach(ctx, keys, 0 /* revision */, func(string) bool { return true })
	if err != nil {
		return nil, toEtcdError(err)
	}

	records := make(map[int64]client.KeyValue)
	for i, id := range ids {
		records[*id] = found[keys[i]]
	}
	return records, nil
}

// maxLeaseSearches limits the leases whose history a request searches concurrently.
const maxLeaseSearches = 64

// setClientLeaseIDs translates the lease IDs in kvs, in place, to the IDs that etcd clients know.
func (s *Server) setClientLeaseIDs(ctx context.Context, c *client.Client, kvs ...*etcdpb.KeyValue) error {
	var ids []*int64
	for _, kv := range kvs {
		if s.keyspace.needsTranslation(kv.GetLease()) {
			ids = append(ids, &kv.Lease)
		}
	}
	records, err := s.readLeaseRecords(ctx, c, storedToChosenPrefix, ids)
	if len(records) == 0 {
		return err
	}

	chosenByStored := make(map[int64]*int64, len(records))
	var searches errgroup.Group
	searches.SetLimit(maxLeaseSearches)
	for stored, record := range records {
		chosen := new(int64)
		chosenByStored[stored] = chosen
		searches.Go(func() (err error) {
			if record.Key == "" {
				*chosen, err = s.chosenLeaseID(ctx, c, stored)
				return err
			}
			id, err := parseLeaseRecord(&record)
			*chosen = int64(id)
			return err
		})
	}
	if err := searches.Wait(); err != nil {
		return err
	}

	for _, id := range ids {
		if chosen, ok := chosenByStored[*id]; ok {
			*id = *chosen
		}
	}
	return nil
}

// chosenLeases returns the leases with chosen IDs.
func (s *Server) chosenLeases(ctx context.Context, c *client.Client) (leases []*etcdpb.LeaseStatus, err error) {
	prefix := s.keyspace.tag + chosenToStoredPrefix
	for kv, err := range c.Range(ctx, client.Prefix(prefix), client.KeysOnly()) {
		if err != nil {
			return nil, toEtcdError(err)
		}
		if kv.Lease == 0 {
			continue
		}

		id, err := strconv.ParseUint(kv.Key[len(prefix):], 16, 64)
		if err != nil {
			return nil, fmt.Errorf("lease record %q: %w", kv.Key, err)
		}
		leases = append(leases, &etcdpb.LeaseStatus{ID: int64(id)})
	}
	return leases, nil
}
