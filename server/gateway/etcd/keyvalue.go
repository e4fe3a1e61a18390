package etcd

import (
	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/etcdpb"
)

// toEtcdKeyValue converts a key, which may be nil, to the etcd API. The message shares its key and value with kv.
func (s Keyspace) toEtcdKeyValue(kv *client.KeyValue) *etcdpb.KeyValue {
	if kv == nil {
		return nil
	}
	return s.fillKeyValue(new(etcdpb.KeyValue), kv)
}

// toEtcdKeyValues is toEtcdKeyValue for a range, in two allocations.
func (s Keyspace) toEtcdKeyValues(kvs []client.KeyValue) []*etcdpb.KeyValue {
	slab := make([]etcdpb.KeyValue, len(kvs))
	messages := make([]*etcdpb.KeyValue, len(kvs))
	for i := range kvs {
		messages[i] = s.fillKeyValue(&slab[i], &kvs[i])
	}
	return messages
}

// fillKeyValue sets the fields of m, and returns it.
func (s Keyspace) fillKeyValue(m *etcdpb.KeyValue, kv *client.KeyValue) *etcdpb.KeyValue {
	m.Key = s.clientKey(kv.Key)
	m.Value = kv.Value
	m.Lease = int64(kv.Lease)
	m.CreateRevision = int64(kv.CreateRevision)
	m.ModRevision = int64(kv.ModRevision)
	m.Version = int64(kv.Version)
	return m
}
