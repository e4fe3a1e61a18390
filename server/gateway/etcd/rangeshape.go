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
func filterSortAndLimit(req *etcdpb.RangeRequest, kvs []*etcdpb.KeyValue) *etcdpb.RangeResponse {
	resp := &etcdpb.RangeResponse{Count: int64(len(kvs))}
	if req.CountOnly {
		return resp
	}

	if isFiltered(req) {
		kvs = slices.DeleteFunc(kvs, func(kv *etcdpb.KeyValue) bool {
			modMatches := isBetween(kv.ModRevision, req.MinModRevision, req.MaxModRevision)
			createMatches := isBetween(kv.CreateRevision, req.MinCreateRevision, req.MaxCreateRevision)
			return !modMatches || !createMatches
		})
	}
	if isSorted(req) {
		slices.SortStableFunc(kvs, func(a, b *etcdpb.KeyValue) int {
			if req.SortOrder == etcdpb.RangeRequest_DESCEND {
				a, b = b, a
			}
			return compareBy(req.SortTarget, a, b)
		})
	}

	if req.Limit > 0 && int64(len(kvs)) > req.Limit {
		kvs = kvs[:req.Limit]
		resp.More = true
	}
	if req.KeysOnly {
		for _, kv := range kvs {
			kv.Value = nil
		}
	}
	resp.Kvs = kvs
	return resp
}

// isBetween reports whether revision is within the inclusive bounds. A bound of 0 is ignored.
func isBetween(revision, lower, upper int64) bool {
	tooLow := lower != 0 && revision < lower
	tooHigh := upper != 0 && revision > upper
	return !tooLow && !tooHigh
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
