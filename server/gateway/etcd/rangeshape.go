package etcd

import (
	"bytes"
	"cmp"
	"slices"

	"github.com/kvd-io/kvd/proto/etcdpb"
)

// isSorted reports whether a request specifies an order other than key order.
func isSorted(r *etcdpb.RangeRequest) bool {
	return r.SortTarget != etcdpb.RangeRequest_KEY || r.SortOrder == etcdpb.RangeRequest_DESCEND
}

// isFiltered reports whether a request excludes keys by their revisions.
func isFiltered(r *etcdpb.RangeRequest) bool {
	return r.MinModRevision != 0 || r.MaxModRevision != 0 || r.MinCreateRevision != 0 || r.MaxCreateRevision != 0
}

// needsNoValues reports whether a range can be read without values.
func needsNoValues(r *etcdpb.RangeRequest) bool {
	return r.KeysOnly && r.SortTarget != etcdpb.RangeRequest_VALUE
}

// filterSortAndLimit makes the response from all keys of a range: it filters and sorts them, and applies the limit. As in
// etcd, filters do not change the count.
func filterSortAndLimit(r *etcdpb.RangeRequest, kvs []*etcdpb.KeyValue) *etcdpb.RangeResponse {
	resp := &etcdpb.RangeResponse{Count: int64(len(kvs))}
	if r.CountOnly {
		return resp
	}

	if isFiltered(r) {
		kvs = slices.DeleteFunc(kvs, func(kv *etcdpb.KeyValue) bool {
			return !isBetween(kv.ModRevision, r.MinModRevision, r.MaxModRevision) || !isBetween(kv.CreateRevision, r.MinCreateRevision, r.MaxCreateRevision)
		})
	}
	if isSorted(r) {
		slices.SortStableFunc(kvs, func(a, b *etcdpb.KeyValue) int {
			if r.SortOrder == etcdpb.RangeRequest_DESCEND {
				a, b = b, a
			}
			return compareBy(r.SortTarget, a, b)
		})
	}

	if r.Limit > 0 && int64(len(kvs)) > r.Limit {
		kvs, resp.More = kvs[:r.Limit], true
	}
	if r.KeysOnly {
		for _, kv := range kvs {
			kv.Value = nil
		}
	}
	resp.Kvs = kvs
	return resp
}

// isBetween reports whether a revision is within bounds; 0: there is no bound.
func isBetween(revision, least, most int64) bool {
	return (least == 0 || revision >= least) && (most == 0 || revision <= most)
}

func compareBy(target etcdpb.RangeRequest_SortTarget, a, b *etcdpb.KeyValue) int {
	switch target {
	case etcdpb.RangeRequest_VERSION:
		return cmp.Compare(a.Version, b.Version)
	case etcdpb.RangeRequest_CREATE:
		return cmp.Compare(a.CreateRevision, b.CreateRevision)
	case etcdpb.RangeRequest_MOD:
		return cmp.Compare(a.ModRevision, b.ModRevision)
	case etcdpb.RangeRequest_VALUE:
		return bytes.Compare(a.Value, b.Value)
	default:
		return bytes.Compare(a.Key, b.Key)
	}
}
