package robustness

import (
	"cmp"
	"context"
	"slices"
	"testing"

	"github.com/anishathalye/porcupine"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/validate"
	"go.uber.org/zap"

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
			op := putOp(key, string(v.Value), int64(v.Lease))
			if v.Deleted {
				op = deleteOp(key)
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

func putOp(key, value string, lease int64) model.EtcdOperation {
	return model.EtcdOperation{Type: model.PutOperation, Put: model.PutOptions{Key: key, Value: model.ToValueOrHash(value), LeaseID: lease}}
}

func deleteOp(key string) model.EtcdOperation {
	return model.EtcdOperation{Type: model.DeleteOperation, Delete: model.DeleteOptions{Key: key}}
}

func txnOf(ops ...model.EtcdOperation) model.EtcdRequest {
	return model.EtcdRequest{Type: model.Txn, Txn: &model.TxnRequest{OperationsOnSuccess: ops}}
}

// requests returns the writes in the form of etcd's log. The reports must have ranks.
//
// A revocation must not appear as a delete. The validators would take it for a client's delete of the same key, and conclude
// that all earlier writes had ended when that call returned.
func (h *history) requests(seen []report.ClientReport) (requests []model.EtcdRequest) {
	leaseOf, granted := map[string]int64{}, map[int64]bool{0: true}
	for _, rev := range h.revisions {
		ops := h.writes[rev]
		slices.SortFunc(ops, func(a, b model.EtcdOperation) int {
			return cmp.Compare(a.Put.Key+a.Delete.Key, b.Put.Key+b.Delete.Key)
		})

		request := txnOf(ops...)
		for _, op := range ops {
			if lease := leaseOf[op.Delete.Key]; lease != 0 && !mayHaveDeleted(seen, op, h.rank(rev)) {
				request = model.EtcdRequest{Type: model.LeaseRevoke, LeaseRevoke: &model.LeaseRevokeRequest{LeaseID: lease}}
			}

			lease := op.Put.LeaseID
			leaseOf[op.Put.Key+op.Delete.Key] = lease
			if !granted[lease] {
				granted[lease] = true
				requests = append(requests, model.EtcdRequest{Type: model.LeaseGrant, LeaseGrant: &model.LeaseGrantRequest{LeaseID: lease}})
			}
		}
		requests = append(requests, request)
	}
	return requests
}

// mayHaveDeleted reports whether a client may have made a deletion at a rank.
func mayHaveDeleted(seen []report.ClientReport, deletion model.EtcdOperation, rank int64) bool {
	for _, r := range seen {
		for _, call := range r.KeyValue {
			request, response := call.Input.(model.EtcdRequest), call.Output.(model.MaybeEtcdResponse)
			if request.Txn != nil && slices.Contains(request.Txn.AllOperations(), deletion) && (response.Error != "" || response.Revision == rank) {
				return true
			}
		}
	}
	return false
}

// TestRevocationIsNoDelete: a legal history passes, in which a client deletes a key, a put then succeeds without a response,
// and a revocation deletes the first key again.
func TestRevocationIsNoDelete(t *testing.T) {
	const lease = 7
	requests := []model.EtcdRequest{
		{Type: model.Range, Range: &model.RangeRequest{RangeOptions: model.RangeOptions{Start: "a"}}},
		{Type: model.LeaseGrant, LeaseGrant: &model.LeaseGrantRequest{LeaseID: lease}},
		txnOf(putOp("a", "1", 0)),
		txnOf(deleteOp("a")),
		txnOf(putOp("b", "unanswered", 0)),
		txnOf(putOp("a", "2", lease)),
		{Type: model.LeaseRevoke, LeaseRevoke: &model.LeaseRevokeRequest{LeaseID: lease}},
	}
	h := &history{revisions: []int64{2, 3, 4, 5, 6}, writes: map[int64][]model.EtcdOperation{6: {deleteOp("a")}}}
	state, _ := model.NewReplay(requests).StateForRevision(1)
	var calls []porcupine.Operation
	for i, request := range requests {
		var response model.MaybeEtcdResponse
		state, response = state.Step(request)
		if request.Txn != nil {
			h.writes[response.Revision] = request.Txn.OperationsOnSuccess
		}
		if response.Revision == 4 {
			response = model.MaybeEtcdResponse{Error: "timeout"}
		}
		calls = append(calls, porcupine.Operation{ClientId: i, Input: request, Output: response, Call: int64(100*i + 1), Return: int64(100*i + 50)})
	}

	seen := []report.ClientReport{{KeyValue: calls}}
	result := validate.ValidateAndReturnVisualize(zap.NewNop(), validate.Config{}, seen, h.requests(seen), validationTimeout)
	if err := result.Error(); err != nil {
		t.Errorf("%v\n%s", err, explain(result.Linearization, seen))
	}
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
