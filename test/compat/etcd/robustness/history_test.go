package robustness

import (
	"cmp"
	"context"
	"slices"
	"testing"

	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"

	"github.com/kvd-io/kvd/client"
)

// keyspacePrefix is the prefix of the default keyspace's keys in kvd.
const keyspacePrefix = "{etcd/default/1}k"

// history has the versions of all keys in kvd.
type history struct {
	revisions []int64 // revisions of all writes, ascending
	writes    map[int64][]model.EtcdOperation
}

// readHistory reads the history of all keys that the clients have used.
func readHistory(t *testing.T, c *client.Client, seen []report.ClientReport) *history {
	t.Helper()
	h := &history{writes: map[int64][]model.EtcdOperation{}}
	for _, key := range keysOf(seen) {
		for v, err := range c.History(context.WithoutCancel(t.Context()), keyspacePrefix+key) {
			if err != nil {
				t.Fatal(err)
			}
			op := model.EtcdOperation{Type: model.PutOperation, Put: model.PutOptions{Key: key, Value: model.ToValueOrHash(string(v.Value))}}
			if v.Deleted {
				op = model.EtcdOperation{Type: model.DeleteOperation, Delete: model.DeleteOptions{Key: key}}
			}
			rev := int64(v.ModRevision)
			h.writes[rev] = append(h.writes[rev], op)
		}
	}

	for rev := range h.writes {
		h.revisions = append(h.revisions, rev)
	}
	slices.Sort(h.revisions)
	return h
}

func keysOf(seen []report.ClientReport) []string {
	var keys []string
	for _, r := range seen {
		keys = append(keys, model.ModelKeys(r.KeyValue)...)
	}
	slices.Sort(keys)
	return slices.DeleteFunc(slices.Compact(keys), func(key string) bool { return key == "" })
}

// requests returns the writes in the form of etcd's log.
func (h *history) requests() (requests []model.EtcdRequest) {
	for _, rev := range h.revisions {
		ops := h.writes[rev]
		slices.SortFunc(ops, func(a, b model.EtcdOperation) int {
			return cmp.Compare(a.Put.Key+a.Delete.Key, b.Put.Key+b.Delete.Key)
		})
		requests = append(requests, model.EtcdRequest{Type: model.Txn, Txn: &model.TxnRequest{OperationsOnSuccess: ops}})
	}
	return requests
}

// rank returns the revision that etcd would have: 1 before the first write, and one more with each write. 0 means none.
func (h *history) rank(revision int64) int64 {
	if revision <= 0 {
		return revision
	}
	after, _ := slices.BinarySearch(h.revisions, revision+1)
	return int64(after) + 1
}

// rankReport replaces all revisions in the calls and watches of a client by their ranks.
func (h *history) rankReport(r *report.ClientReport) {
	for i := range r.KeyValue {
		op := &r.KeyValue[i]
		request, response := op.Input.(model.EtcdRequest), op.Output.(model.MaybeEtcdResponse)
		if request.Range != nil {
			request.Range.Revision = h.rank(request.Range.Revision)
		}
		if request.Txn != nil {
			for j := range request.Txn.Conditions {
				c := &request.Txn.Conditions[j]
				c.ExpectedRevision = h.rank(c.ExpectedRevision)
			}
		}

		response.Revision = h.rank(response.Revision)
		if response.Range != nil {
			h.rankVersions(response.Range.KVs)
		}
		if response.Txn != nil {
			for _, result := range response.Txn.Results {
				h.rankVersions(result.KVs)
			}
		}
		// The response has a higher revision than the deletion of the keys.
		if request.Type == model.LeaseRevoke && response.Error == "" {
			response = model.MaybeEtcdResponse{Persisted: true}
		}
		op.Output = response
	}

	for i := range r.Watch {
		w := &r.Watch[i]
		if w.Request.Revision > 0 { // the first write at or after this revision
			w.Request.Revision = h.rank(w.Request.Revision-1) + 1
		}
		for j := range w.Responses {
			resp := &w.Responses[j]
			resp.Revision = h.rank(resp.Revision)
			for k := range resp.Events {
				e := &resp.Events[k]
				e.Revision = h.rank(e.Revision)
				if e.PrevValue != nil {
					e.PrevValue.ModRevision = h.rank(e.PrevValue.ModRevision)
				}
			}
		}
	}
}

func (h *history) rankVersions(kvs []model.KeyValue) {
	for i := range kvs {
		kvs[i].ModRevision = h.rank(kvs[i].ModRevision)
	}
}
